"""Real workers send one mail for many dead letters, and none for each job."""

from contextlib import ExitStack
from unittest import mock

import pytest

from django_backwave import JobState
from django_backwave.alerts.poll import poll_alerts
from django_backwave.models import Alert, Job
from tests.alerts import jobs
from tests.alerts.worker_support import (
    alert_environment,
    wait_for_alert_polls,
)
from tests.app.models import Entry
from tests.contrib.celery.conftest import celery_folder, tasks  # noqa: F401
from tests.monitoring.support import dead_letter_id, table_locked
from tests.support import processes
from tests.support.processes import read_journal, wait_until
from tests.worker import handlers

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True), pytest.mark.repeat_on("postgres")]


def run_draining_worker(mail_file, **more):
    process = processes.run_command(
        "backwave_worker", "--drain", **alert_environment(mail_file, look_every="600", **more)
    )
    assert process.code == 0, process


def test_three_workers_and_cron_send_one_mail_for_thirty_jobs(mail_file):
    with ExitStack() as stack:
        for _ in range(3):
            stack.enter_context(processes.worker("--poll", "0.05", **alert_environment(mail_file)))
        for _ in range(30):
            handlers.give_up.enqueue("s3cret")
        wait_until(lambda: Job.objects.filter(state=JobState.DEAD_LETTERED).count() == 30)
        assert processes.run_command("backwave_status", "--alert", **alert_environment(mail_file)).code == 0
        wait_for_alert_polls(5)

    [mail] = read_journal(mail_file)
    assert "of tests.worker.handlers.give_up" in mail


@pytest.mark.parametrize("has_alerts", [True, False])
def test_drain_mails_a_digest_if_alerts_are_on_and_still_logs_each_failure(mail_file, has_alerts):
    handlers.give_up.enqueue("s3cret")

    run_draining_worker(mail_file, **{} if has_alerts else {"alert": ""})

    assert {each.partition(":")[0] for each in read_journal(mail_file)} == {
        "BackWave" if has_alerts else "ERROR"
    }
    assert len(read_journal(f"{mail_file}.tracked")) == 2  # our line and Django's
    assert Alert.objects.exists() == has_alerts


def test_failed_celery_task_sends_only_the_digest_mail(mail_file, tasks):  # noqa: F811
    Job.objects.exists()  # with a connection of its own, this thread needs no sender
    tasks.add.delay(1, "a")

    run_draining_worker(mail_file, base="tests.contrib.celery.settings")

    [mail] = read_journal(mail_file)
    assert mail.startswith("BackWave: 1 job of add")
    assert "celery.app.trace" in read_journal(f"{mail_file}.tracked")


@pytest.mark.parametrize(("after_drain", "told"), [(True, []), (False, ["BackWave: No worker is alive."])])
def test_poll_after_a_drain_does_not_report_that_no_worker_is_alive(settings, after_drain, told):
    """Its row may be gone before it looks."""
    subjects = []
    settings.BACKWAVE = {"ALERT": "django_backwave.alerts.mail_admins"}

    with mock.patch("django_backwave.alerts.mail_admins", lambda digest: subjects.append(digest.subject)):
        assert poll_alerts(after_drain=after_drain)

    assert subjects == told


@pytest.mark.only_on("postgres")
def test_worker_sends_an_alert_when_all_its_slots_wait_for_a_lock(mail_file):
    with processes.worker("--poll", "0.05", "--concurrency", "2", **alert_environment(mail_file, still="1")):
        wait_for_alert_polls(1)
        with table_locked(Entry):
            for _ in range(5):
                jobs.count.enqueue()
            wait_until(
                lambda: any("is late" in each and "Every slot" in each for each in read_journal(mail_file))
            )


def test_hanging_alert_function_does_not_block_jobs(mail_file):
    dead_letter_id(now=None)
    with processes.worker(
        "--poll", "0.05", **alert_environment(mail_file, alert="tests.alerts.support.hang_forever")
    ):
        wait_until(lambda: read_journal(mail_file))
        handlers.entry_exists.enqueue("a").wait(processes.WAIT_TIMEOUT)
