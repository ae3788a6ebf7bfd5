"""Workers whose mails and receivers can be held up, and what they have sent."""

import json

from tests.support import processes
from tests.support.processes import read_journal
from tests.worker.support import enqueue

REPORTER = "django_backwave.worker.reporting.reporter"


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
