"""Real workers send one mail for many dead letters, and none for each job."""

from contextlib import ExitStack
from unittest import mock

import pytest

from django_backwave import JobState
from django_backwave.alerts.poll import poll_alerts
from django_backwave.models import Alert, Job
from tests.alerts import jobs
from tests.alerts.worker_support import (
    given,
    wait_for_looks,
)
from tests.app.models import Entry
from tests.contrib.celery.conftest import folder, tasks  # noqa: F401
from tests.monitoring.support import dead, table_locked
from tests.support import processes
from tests.support.processes import journal, wait_until
from tests.worker import handlers

pytestmark = [
    pytest.mark.process,
    pytest.mark.django_db(transaction=True),
    pytest.mark.extra_on("sqlite", "mysql"),
]


def drain(mails, **more):
    process = processes.run_command("backwave_worker", "--drain", **given(mails, look_every="600", **more))
    assert process.code == 0, process


def test_three_workers_and_cron_send_one_mail_for_thirty_jobs(mails):
    with ExitStack() as stack:
        for _ in range(3):
            stack.enter_context(processes.worker("--poll", "0.05", **given(mails)))
        for _ in range(30):
            handlers.give_up.enqueue("s3cret")
        wait_until(lambda: Job.objects.filter(state=JobState.DEAD_LETTERED).count() == 30)
        assert processes.run_command("backwave_status", "--alert", **given(mails)).code == 0
        wait_for_looks(5)

    [mail] = journal(mails)
    assert "of tests.worker.handlers.give_up" in mail


@pytest.mark.parametrize("has_alerts", [True, False])
def test_a_drain_mails_its_digest_and_trackers_still_get_each_job(mails, has_alerts):
    handlers.give_up.enqueue("s3cret")

    drain(mails, **{} if has_alerts else {"alert": ""})

    assert {each.partition(":")[0] for each in journal(mails)} == {"BackWave" if has_alerts else "ERROR"}
    assert len(journal(f"{mails}.tracked")) == 2  # our line and Django's
    assert Alert.objects.exists() == has_alerts


def test_a_celery_task_is_not_mailed_by_its_runner(mails, tasks):  # noqa: F811
    Job.objects.exists()  # with a connection of its own, this thread needs no sender
    tasks.add.delay(1, "a")

    drain(mails, base="tests.contrib.celery.settings")

    [mail] = journal(mails)
    assert mail.startswith("BackWave: 1 job of add")
    assert "celery.app.trace" in journal(f"{mails}.tracked")


@pytest.mark.parametrize(("after_drain", "told"), [(True, []), (False, ["BackWave: No worker is alive."])])
def test_a_drain_does_not_report_its_own_end(settings, after_drain, told):
    """Its row may be gone before it looks."""
    subjects = []
    settings.BACKWAVE = {"ALERT": "django_backwave.alerts.mail_admins"}

    with mock.patch("django_backwave.alerts.mail_admins", lambda digest: subjects.append(digest.subject)):
        assert poll_alerts(after_drain=after_drain)

    assert subjects == told


@pytest.mark.only_on("postgres")
def test_a_worker_whose_slots_all_wait_for_a_lock_says_so(mails):
    with processes.worker("--poll", "0.05", "--concurrency", "2", **given(mails, still="1")):
        wait_for_looks(1)
        with table_locked(Entry):
            for _ in range(5):
                jobs.count.enqueue()
            wait_until(lambda: any("is late" in each and "Every slot" in each for each in journal(mails)))


def test_a_function_that_hangs_holds_up_no_job(mails):
    dead(now=None)
    with processes.worker("--poll", "0.05", **given(mails, alert="tests.alerts.support.hangs")):
        wait_until(lambda: journal(mails))
        handlers.look_up.enqueue("a").wait(processes.PATIENCE)
