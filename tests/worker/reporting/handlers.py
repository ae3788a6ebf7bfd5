"""Handlers and a receiver for workers with `tests.worker.reporting.settings`."""

import logging
import os

from django.conf import settings
from django.tasks import task
from django.tasks.signals import task_finished

from django_backwave import job
from django_backwave.worker.reporting import mail_sender
from tests.support.processes import append_line, wait_until

# A busy machine must not make an exit merge mails, or give them up.
mail_sender.MAX_EXIT_SECONDS = 1e6

if os.environ.get("BACKWAVE_TEST_BASIC_CONFIG") == "yes":
    logging.basicConfig(format="%(levelname)s %(message)s")


@job
def log_line(logger: str, level: int, text: str) -> None:
    logging.getLogger(logger).log(level, text)


@job(process=True)
def log_error_and_crash(text: str) -> None:
    logging.getLogger("django.payments").error(text)
    os._exit(1)


@job(discard_on=LookupError)
def look_up_deleted_row() -> None:
    raise LookupError("the row is gone")


def record_finished(task_result, **_):
    wait_until((settings.FOLDER / "go").exists, deadline=600)
    append_line(settings.FOLDER / "finished", f"{task_result.id} {task_result.state.label}")


def ignore_finished(**_):
    pass


match os.environ.get("BACKWAVE_TEST_RECEIVERS"):
    case "yes":
        task_finished.connect(record_finished)
    case "quick":
        task_finished.connect(ignore_finished)


@task
def succeed_as_task() -> None:
    pass


@task
async def succeed_as_async_task() -> None:
    pass


@task
def fail_as_task() -> None:
    raise ValueError("no stock")
