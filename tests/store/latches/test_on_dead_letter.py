"""``on_dead_letter``: however a job is given up, its alarm commits with that."""

from unittest import mock

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import connection

from django_backwave import job
from django_backwave.checks import check_settings
from django_backwave.client import registry
from django_backwave.core.outcome import Unroutable
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Job
from django_backwave.store.maintenance.expire import expire, expire_dead_worker
from django_backwave.testing import run_jobs
from tests.store.latches.handlers import alert, doomed, total
from tests.store.latches.support import FATAL, claim, enqueue_job, finish_job, settle_job, start_job
from tests.support.factories import FAILED, NOW, WORKER, make_report, settle_reports

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


def alert_job_arguments():
    return [each.payload["args"] for each in Job.objects.filter(name="alert")]


@pytest.mark.parametrize("how", ["failure", "lapse", "crash", "quarantine"])
def test_worker_without_the_handler_still_enqueues_on_dead_letter(clock, how):
    dead = doomed.enqueue()
    Job.objects.update(headers={"tenant": 7}, unroutable_since=NOW.replace(year=2020))
    claimed = start_job(dead)

    with mock.patch.object(registry, "resolve", return_value=None):
        if how == "lapse":
            clock.advance(days=1)
            expire(jitter=float, using="default")
        elif how == "crash":
            expire_dead_worker(WORKER, ordered=False, jitter=float, using="default")
        else:
            settle_job(claimed, FAILED if how == "failure" else Unroutable("unknown"))
        settle_reports(make_report(claimed, FAILED, sent_before=True))

    [run] = run_jobs(queue="alarms")
    assert (run.result.output, run.result.task.priority, run.result.tags) == (dead.id, 50, ("alarm",))
    assert Job.objects.get(name="alert").headers == {"tenant": 7}


@pytest.mark.only_on("sqlite")
def test_unreadable_job_triggers_on_dead_letter():
    dead = doomed.enqueue()
    connection.cursor().execute("UPDATE django_backwave_job SET max_attempts = 'many'")

    claim("default")

    assert alert_job_arguments() == [[dead.id]]


def test_retry_cancel_and_success_do_not_trigger_on_dead_letter():
    finish_job(doomed.using(max_attempts=2).enqueue(), FAILED)
    finish_job(doomed.enqueue())
    claimed = start_job(cancelled := doomed.enqueue())
    cancelled.cancel()
    settle_job(claimed, FATAL)

    assert alert_job_arguments() == []


def test_on_dead_letter_setting_fires_once_per_dead_lettering(settings):
    plain, own = enqueue_job(), doomed.enqueue()
    settings.BACKWAVE = {"ON_DEAD_LETTER": "tests.store.latches.handlers.alert"}

    finish_job(plain, FATAL), finish_job(own, FATAL)
    plain.requeue(), finish_job(plain, FATAL)

    assert sorted(alert_job_arguments()) == [[plain.id], [plain.id], [own.id]]


def test_job_and_global_on_dead_letter_both_run_and_do_not_recurse(settings):
    settings.BACKWAVE = {"ON_DEAD_LETTER": "tests.store.latches.handlers.pager"}
    doomed.enqueue()

    assert sorted(run.result.task.name for run in run_jobs()) == ["alert", "doomed", "pager"]


def test_corrupt_on_dead_letter_is_logged_and_the_global_one_still_fires(settings, caplog):
    settings.BACKWAVE = {"ON_DEAD_LETTER": "tests.store.latches.handlers.alert"}
    dead = enqueue_job()
    Job.objects.update(reaction="{")

    finish_job(dead, FATAL)

    assert alert_job_arguments() == [[dead.id]]
    assert "action=reaction_failed" in caplog.text


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (print, "must be a job"),
        ("shop.jobs.alert", "must be a job"),
        (total, "one argument"),
        (doomed, "can't have on_dead_letter"),
        (alert.using(key="k"), "can't have key"),
        (alert.using(expires=5), "can't have expires"),
    ],
)
def test_invalid_on_dead_letter_is_rejected_by_the_decorator(given, said):
    with pytest.raises(InvalidJob, match=said):
        job(on_dead_letter=given)(alert_job_arguments)


@pytest.mark.parametrize("path", ["nowhere.alert", "tests.store.latches.handlers.total", "os.getcwd", 7])
def test_invalid_on_dead_letter_setting_fails_checks_and_run_jobs(settings, path):
    settings.BACKWAVE = {"ON_DEAD_LETTER": path}

    assert [each.id for each in check_settings()] == ["django_backwave.E002"]
    with pytest.raises(ImproperlyConfigured, match="ON_DEAD_LETTER"):
        run_jobs()
