"""SQLite's one write lock: while somebody keeps it, starting a worker doesn't help."""

import json
import re
import sqlite3
from contextlib import closing, contextmanager

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, connections, transaction
from django.test import Client

from django_backwave import operations, schedules
from django_backwave import why as why_not
from django_backwave.monitoring.doctor import CheckLimits, server
from django_backwave.monitoring.doctor.diagnosis import run_all_checks
from django_backwave.monitoring.reads import why
from django_backwave.monitoring.reads.waits import locks
from django_backwave.store.database.locking import limit_lock_wait
from tests.admin.conftest import VIEW_PERMISSIONS, admin_url, staff_client
from tests.admin.forms import form_data
from tests.api import handlers
from tests.monitoring.support import BEARER, OVERVIEW_URL, TOKEN, clear_caches, scrape_metrics
from tests.monitoring.why.support import reason_codes, register_live_worker, why_reasons
from tests.store.latches.support import enqueue_job
from tests.store.limits.handlers import single
from tests.support.commands import call_backwave_command
from tests.support.factories import (
    claimed_job,
    job_row,
    job_with_expired_lease,
    now_plus,
    ready_job,
    second_connection,
)

RESUME_REMEDY = "Resume the queue. In a shell: manage.py backwave_jobs resume --queue=default"

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("sqlite")]


@pytest.fixture(autouse=True)
def short_lock_timeouts(monkeypatch):
    monkeypatch.setattr(why, "STATEMENT_TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(locks, "MIN_LOCK_SECONDS", 0.05)


@contextmanager
def write_lock_held():
    with second_connection() as other, connections[other].cursor() as cursor:
        cursor.execute("BEGIN IMMEDIATE")
        try:
            yield
        finally:
            cursor.execute("ROLLBACK")


def test_database_locked_replaces_the_advice_to_start_a_worker():
    job, gone = ready_job(), job_row(job_with_expired_lease())
    assert reason_codes(job) == ["no-worker"]

    with write_lock_held():  # so asking has kept no lock
        assert reason_codes(job) == ["database-locked", "no-worker"]
        assert reason_codes(gone) == ["database-locked", "lease-lapsed"]
        for lock, other in (why_reasons(job), why_reasons(gone)):
            assert (lock.act, "Fix this first" in lock.remedy, other.remedy) == (True, True, "")

    assert reason_codes(job) == ["no-worker"]


def test_schedules_why_and_the_job_page_report_the_write_lock():
    schedules.put("digest", handlers.echo, "@daily")
    job, viewer = ready_job(), staff_client("viewer", *VIEW_PERMISSIONS)

    with write_lock_held():
        found = [each.code for each in schedules.why("digest").reasons]
        page = viewer.get(admin_url("job", "change", job.pk)).content.decode()

    assert found[:2] == ["database-locked", "no-worker"]
    assert "which keeps all workers out" in page


def test_write_lock_with_a_live_worker_needs_action_only_if_the_job_is_overdue():
    job, later = ready_job(), ready_job(run_after=now_plus(60))
    register_live_worker()

    with write_lock_held():
        [at_once], [overdue] = why_reasons(job), why_reasons(job, now_plus(20))
        wait, lock = why_reasons(later)

    assert (lock.code, lock.act, wait.remedy) == (
        "database-locked",
        False,
        "To start it immediately, use Run now.",
    )
    assert (at_once.code, at_once.act) == ("database-locked", False)
    assert (overdue.code, overdue.act) == ("database-locked", True)
    assert reason_codes(job) == ["any-moment"]


def test_write_lock_is_reported_despite_busy_slots_and_a_backlog():
    claimed_job(), ready_job()
    job = ready_job(run_after=now_plus(1))
    register_live_worker(concurrency=1)
    assert reason_codes(job, now_plus(2)) == ["slots-busy", "behind"]
    assert all("don't help atomic jobs" in each.remedy for each in why_reasons(job, now_plus(2)))

    with write_lock_held():
        *others, lock = why_reasons(job, now_plus(2))

    assert (lock.code, "kill" in lock.remedy) == ("database-locked", False)
    assert [(each.code, each.remedy) for each in others] == [("slots-busy", ""), ("behind", "")]


def test_write_lock_is_reported_for_all_unfinished_jobs_and_schedules():
    schedules.put("digest", handlers.echo, "@daily")
    running, parent, limited, done = claimed_job(), enqueue_job(), single.enqueue("a"), enqueue_job()
    child = enqueue_job(after=[parent])
    done.cancel()
    register_live_worker(now=None)

    with write_lock_held():
        last = [why_not(each).reasons[-1].code for each in (running.job_id, limited.id, child.id, done.id)]
        assert schedules.why("digest").reasons[-1].code == "database-locked"

    assert last == ["database-locked"] * 3 + ["cancelled"]


def test_monitoring_reports_the_write_lock_first_if_no_worker_is_alive(settings):
    settings.BACKWAVE = {"METRICS_TOKEN": TOKEN}
    viewer = staff_client("viewer", *VIEW_PERMISSIONS)
    enqueue_job()

    def said():
        clear_caches()
        health = Client().get("/backwave/health", headers=BEARER).text
        return [
            re.findall('<li data-word="(.*?)">', viewer.get(OVERVIEW_URL).text)[:1] == ["locked"],
            "write lock" in "".join(json.loads(call_backwave_command("status", "--json")[1])["warnings"][:1]),
            "write lock" in "".join(health.splitlines()[1:2]),
            bool(scrape_metrics()["needs_attention default database-locked"]),
        ]

    assert said() == [False] * 4
    with write_lock_held():
        assert said() == [True] * 4
        first, *others = call_backwave_command("doctor", "--timeout=0.05", "--max-due-age=0")[1].splitlines()
    assert first.startswith("warning: open-transactions:")
    assert ["Fix open-transactions first." in line for line in others if "late-jobs" in line] == [True]
    register_live_worker(now=None)
    with write_lock_held():  # as by a healthy atomic job
        assert said() == [False] * 4


def test_doctor_advises_fixing_the_write_lock_before_other_remedies():
    operations.pause(queue="default")

    def remedy():
        results = run_all_checks(known=None, limits=CheckLimits(timeout=0.05, pause_age=0), using="default")
        return next(each.remedy for each in results if each.check == "pauses")

    assert remedy() == RESUME_REMEDY
    with write_lock_held():
        assert remedy() == f"Fix open-transactions first. If this remains: {RESUME_REMEDY}"


def test_doctor_does_not_report_a_failed_lock_probe_as_a_held_lock(monkeypatch):
    def fail(seconds, using):
        raise OperationalError("disk I/O error")

    operations.pause(queue="default")
    monkeypatch.setattr(server, "is_write_lock_held_for", fail)

    results = run_all_checks(known=None, limits=CheckLimits(pause_age=0), using="default")

    assert results[0].text == "could not be made: disk I/O error."
    assert [each.remedy for each in results if each.check == "pauses"] == [RESUME_REMEDY]


@pytest.mark.parametrize(
    "page",
    [("job", "cancel", "ID"), ("job", "matching_cancel"), ("pause", "pause")],
    ids=lambda page: page[1],
)
def test_admin_operation_returns_503_while_the_database_is_locked(page):
    job, operator = (
        ready_job(),
        staff_client("operator", *VIEW_PERMISSIONS, "cancel_job", "operate_job", "view_pause"),
    )
    address = admin_url(*(job.pk if each == "ID" else each for each in page))
    form = form_data(operator.get(address))

    with write_lock_held(), limit_lock_wait(0.05, "default"):
        response = operator.post(address, form | {"kind": "queue", "target": "default"})

    assert response.status_code == 503
    assert "Another transaction has kept a lock" in response.text
    assert reason_codes(job) == ["no-worker"]


def test_status_suggests_a_remedy_if_an_exclusive_lock_blocks_reads(tmp_path):
    def in_the_locked_file(run, sql, params, many, context):
        with connection.wrap_database_errors, closing(sqlite3.connect(file, timeout=0)) as reader:
            reader.execute("SELECT * FROM sqlite_master")

    with closing(sqlite3.connect(file := tmp_path / "without-wal.sqlite3")) as holder:
        holder.execute("BEGIN EXCLUSIVE")
        with (
            connection.execute_wrapper(in_the_locked_file),
            pytest.raises(CommandError, match=r"database is locked\. End the process or the transaction"),
        ):
            call_command("backwave_status")


def test_why_does_not_report_or_roll_back_the_callers_own_transaction():
    with transaction.atomic():
        job = ready_job()
        assert reason_codes(job) == ["no-worker"]

    assert job_row(job).pk == job.pk
