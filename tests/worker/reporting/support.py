"""Workers whose mails and receivers can be held up, and what they have sent."""

import json

from django_backwave import JobState
from django_backwave.models import Job, Worker
from tests.support import processes
from tests.support.factories import ready_job
from tests.support.processes import read_journal, wait_until
from tests.worker.support import enqueue

REPORTER = "django_backwave.worker.reporting.reporter"

NEVER_HUNG = {f"{REPORTER}.HUNG_AFTER_SECONDS": 600.0}
NO_TIME_TO_STOP = {"BACKWAVE_TEST_STOP_GRACE": "0", "BACKWAVE_TEST_REAL_GRACES": "yes"}


def reporting_worker(folder, *arguments, **environment):
    """Run a worker. Its mails and receivers wait until `let_reports_through` is called."""
    return processes.worker(
        *arguments,
        DJANGO_SETTINGS_MODULE="tests.worker.reporting.settings",
        BACKWAVE_TEST_FOLDER=str(folder),
        **environment,
    )


def let_reports_through(folder):
    (folder / "go").touch()


def drain_with_reports(folder, *arguments, **environment):
    """Run a worker whose reports are not held up to its end, and return it."""
    let_reports_through(folder)
    with reporting_worker(folder, "--drain", *arguments, **environment) as process:
        assert process.wait() == 0
    return process


def sent_mails(folder):
    return [json.loads(line) for line in read_journal(folder / "mails")]


def enqueue_doomed_jobs(count):
    """Enqueue jobs that become dead letters."""
    return [enqueue("fail", "no stock", max_attempts=1) for _ in range(count)]


def enqueue_task(name, *args, **options):
    payload = json.dumps({"args": args, "kwargs": {}})
    return ready_job(now=None, name=f"tests.worker.reporting.handlers.{name}", payload=payload, **options)


def count_jobs(state):
    return Job.objects.filter(state=state.value).count()


def wait_until_only_reports_are_left(dead_letters):
    """Wait until the jobs have ended, and a draining worker has deleted its row."""
    wait_until(lambda: count_jobs(JobState.DEAD_LETTERED) == dead_letters and not Worker.objects.exists())
