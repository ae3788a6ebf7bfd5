"""`ADMINS` get one mail for a dead letter, with its job, name and cause, and none for a cancelled job."""

import logging
import pickle
import queue
import signal
from logging.handlers import QueueHandler, QueueListener

import pytest
from django.tasks.signals import logger as tasks_logger
from django.utils.log import AdminEmailHandler

from django_backwave import JobState, operations
from django_backwave.base.internal_signals import GivenUpJob
from django_backwave.core import celery
from django_backwave.features.logs.record_masking import mask_record
from django_backwave.worker.reporting import admin_mails
from tests.support.factories import job_with_expired_lease, ready_job
from tests.support.processes import read_journal
from tests.worker.reporting.support import (
    drain_with_reports,
    enqueue_doomed_jobs,
    let_reports_through,
    reporting_worker,
    sent_mails,
)
from tests.worker.support import start_blocking_job

pytestmark = pytest.mark.django_db(transaction=True)

DEAD_LETTER = GivenUpJob(id="1234", name="shop.charge", outcome="failed", cause="ValueError: no stock")


@pytest.mark.slow
@pytest.mark.parametrize("logging_name", ["default", "root mails too"])
def test_each_way_to_be_given_up_sends_one_mail_with_job_name_and_cause(tmp_path, logging_name):
    abandoned = job_with_expired_lease(name="shop.charge", max_attempts=1)
    [failed] = enqueue_doomed_jobs(1)
    unknown = ready_job(now=None, name="shop.renamed")
    let_reports_through(tmp_path)

    with reporting_worker(
        tmp_path, "--poll", "0.05", BACKWAVE_TEST_LOGGING=logging_name, BACKWAVE_TEST_GRACE="0.01"
    ) as process:
        for ending in ("next=quarantined", "action=lease_expired", "outcome=failed"):
            process.wait_for(ending)
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    mails = {mail["subject"].removeprefix("[Django] ERROR: "): mail["body"] for mail in sent_mails(tmp_path)}
    unknown.refresh_from_db()
    assert len(sent_mails(tmp_path)) == 3
    assert set(mails) == {
        f"Job shop.charge ({abandoned.job_id}) is dead-lettered: "
        "its worker died or froze, and the lease ran out",
        f"Job {failed.name} ({failed.pk}) is dead-lettered: ValueError: no stock",
        f"Job shop.renamed ({unknown.pk}) is quarantined: {unknown.cause}",
    }
    for subject, body in mails.items():
        assert "Traceback: None" not in body
        assert ("in fail\n" in body) == (str(failed.pk) in subject)


@pytest.mark.slow
@pytest.mark.parametrize("has_receiver", [True, False])
def test_cancelled_and_discarded_jobs_send_no_mail_but_their_signal(tmp_path, has_receiver):
    discarded = ready_job(now=None, name="tests.worker.reporting.handlers.look_up_deleted_row")
    let_reports_through(tmp_path)
    environment = {"BACKWAVE_TEST_RECEIVERS": "yes" if has_receiver else "no"}

    with reporting_worker(
        tmp_path, "--poll", "0.05", "--max-jobs", "2", BACKWAVE_TEST_LOGGING="root mails too", **environment
    ) as process:
        cancelled = start_blocking_job(tmp_path / "job", "wait_for_go_file_or_stop").job
        operations.cancel([cancelled.pk])
        assert process.wait() == 0

    assert len(process.lines_with("outcome=cancelled")) == 2
    assert sent_mails(tmp_path) == []
    expected = {f"{job.pk} cancelled" for job in (cancelled, discarded)} if has_receiver else set()
    assert set(read_journal(tmp_path / "finished")) == expected


@pytest.mark.slow
def test_celery_task_whose_worker_died_sends_no_mail(tmp_path):
    job_with_expired_lease(schema=celery.SCHEMA, max_attempts=1)

    process = drain_with_reports(tmp_path)

    assert process.lines_with("action=lease_expired", "next=dead-lettered")
    assert sent_mails(tmp_path) == []


@pytest.fixture
def use_handlers(settings, monkeypatch):
    """Return a function that gives the loggers of tasks these handlers, and no others."""
    settings.ADMINS = ["ops@example.com"]
    settings.MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}

    def use(*handlers):
        for logger in (tasks_logger, logging.getLogger("django.tasks")):
            monkeypatch.setattr(logger, "handlers", list(handlers))
            monkeypatch.setattr(logger, "propagate", False)

    return use


def log_as_django_does(job_id=DEAD_LETTER.id):
    logging.getLogger("django.tasks").error("Task id=%s path=%s state=%s", job_id, "shop.charge", "FAILED")


def test_dead_letter_is_mailed_although_its_signal_could_not_be_sent(use_handlers, mailoutbox):
    use_handlers(AdminEmailHandler())

    with admin_mails.mailing_once(DEAD_LETTER, JobState.DEAD_LETTERED, "the stored traceback"):
        pass

    [mail] = mailoutbox
    assert mail.subject.endswith("Job shop.charge (1234) is dead-lettered: ValueError: no stock")
    assert "the stored traceback" in mail.body


def test_subclass_gets_its_own_record_and_other_handlers_get_the_line_as_logged(
    use_handlers, mailoutbox, caplog
):
    chat = []

    class ChatHandler(AdminEmailHandler):
        def send_mail(self, subject, *args, **kwargs):
            chat.append(subject)

    use_handlers(AdminEmailHandler(), AdminEmailHandler(), ChatHandler(), caplog.handler)

    with admin_mails.mailing_once(DEAD_LETTER, JobState.DEAD_LETTERED):
        log_as_django_does()

    assert len(mailoutbox) == 1
    assert chat == ["ERROR: Job shop.charge (1234) is dead-lettered: ValueError: no stock"]
    assert caplog.messages == ["Task id=1234 path=shop.charge state=FAILED"]
    assert b"django_backwave" not in pickle.dumps(vars(caplog.records[0]) | {"pathname": ""})


def test_dead_letter_whose_records_are_masked_is_mailed_once(use_handlers, mailoutbox):
    masking = logging.NullHandler()
    masking.handle = mask_record
    use_handlers(masking, AdminEmailHandler())

    with admin_mails.mailing_once(DEAD_LETTER, JobState.DEAD_LETTERED):
        log_as_django_does()
        log_as_django_does()

    assert len(mailoutbox) == 1


def test_mail_handler_behind_a_queue_sends_one_mail_with_the_traceback(use_handlers, mailoutbox):
    handler = QueueHandler(queue.SimpleQueue())
    handler.listener = QueueListener(handler.queue, AdminEmailHandler())
    use_handlers(handler)

    with admin_mails.mailing_once(DEAD_LETTER, JobState.DEAD_LETTERED, "the stored traceback"):
        log_as_django_does()
        log_as_django_does()
    handler.listener.start()
    handler.listener.stop()

    [mail] = mailoutbox
    assert "the stored traceback" in mail.body


def test_record_that_the_projects_filter_drops_is_not_mailed(use_handlers, mailoutbox, monkeypatch):
    use_handlers(AdminEmailHandler())
    monkeypatch.setattr(
        logging.getLogger("django.tasks"), "filters", [lambda record: "path=" not in record.msg]
    )

    with admin_mails.mailing_once(DEAD_LETTER, JobState.DEAD_LETTERED):
        log_as_django_does()

    assert mailoutbox == []


def test_error_of_a_task_that_a_receiver_runs_is_mailed_as_it_is(use_handlers, mailoutbox):
    use_handlers(AdminEmailHandler())

    with admin_mails.logging_as_info(DEAD_LETTER.id):
        log_as_django_does("another")

    assert [mail.subject for mail in mailoutbox] == [
        "[Django] ERROR: Task id=another path=shop.charge state=FAILED"
    ]
