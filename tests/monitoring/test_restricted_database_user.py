"""All monitoring as the user of a managed database, who has rights on that database only."""

from __future__ import annotations

import json
import os
from contextlib import closing, contextmanager
from datetime import timedelta
from io import StringIO

import pytest
from django.contrib import admin
from django.core.management import call_command
from django.db import OperationalError, connection
from django.urls import reverse
from django.utils import timezone

import django_backwave
from django_backwave import operations, schedules
from django_backwave.models import Action, Job, JobSequence, Operation, Pause, SequenceEntry, Worker
from django_backwave.monitoring.doctor import Severity, server
from django_backwave.store.database.errors import may_have_been_applied
from django_backwave.store.migrate import blockers
from django_backwave.testing import run_jobs
from tests.admin.conftest import admin_url, staff_client
from tests.app.jobs import add
from tests.monitoring.doctor.support import register_live_worker, run_doctor
from tests.store.latches.support import FATAL, enqueue_job, job_states, settle_job, start_job, sweep
from tests.support.factories import claim

pytestmark = [
    pytest.mark.only_on("postgres", "mysql"),
    pytest.mark.django_db(transaction=True),
    pytest.mark.fresh_database("postgres"),
]

PASSWORD = "only-for-tests"
PRIVILEGE = {"postgresql": "pg_read_all_stats", "mysql": "PROCESS"}


@pytest.fixture(autouse=True)
def administrator(request):
    """Connect `default` as a new user with few rights, and give a connection of the usual one.

    With a parameter, the rights are granted per table, and those models are left out.
    """
    user, database = f"backwave_few_{os.getpid()}", connection.settings_dict["NAME"]
    left_out = {model._meta.db_table for model in getattr(request, "param", ())}
    tables = map(connection.ops.quote_name, set(connection.introspection.table_names()) - left_out)
    if connection.vendor == "postgresql":
        create = [
            f"CREATE ROLE {user} LOGIN PASSWORD '{PASSWORD}'",
            f"GRANT ALL ON {', '.join(tables)} TO {user}",
            f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {user}",
        ]
        drop = [f"DROP OWNED BY {user}", f"DROP ROLE {user}"]
    else:
        create = [
            f"CREATE USER {user} IDENTIFIED BY '{PASSWORD}'",
            *(f"GRANT ALL ON `{database}`.{table} TO {user}" for table in (tables if left_out else ["*"])),
        ]
        drop = [f"DROP USER {user}"]
    with closing(connection.copy()) as usual, usual.cursor() as cursor:
        for sql in create:
            cursor.execute(sql)
        connection.close()
        try:
            with pytest.MonkeyPatch.context() as patch:
                patch.setitem(connection.settings_dict, "USER", user)
                patch.setitem(connection.settings_dict, "PASSWORD", PASSWORD)
                yield usual
        finally:
            connection.close()
            for sql in drop:
                cursor.execute(sql)


@pytest.fixture
def waiting_job(administrator):
    """A job that waits in a healthy installation."""
    register_live_worker()
    return add.enqueue(1)


@contextmanager
def lock_all_jobs(administrator):
    """Let the other user lock all jobs."""
    with administrator.cursor() as cursor:
        cursor.execute("BEGIN")
        try:
            cursor.execute(f"SELECT id FROM {Job._meta.db_table} FOR UPDATE")  # noqa: S608
            yield
        finally:
            cursor.execute("ROLLBACK")


def test_doctor_marks_a_check_unavailable_and_names_the_missing_privilege(waiting_job):
    out, code = run_doctor("--timeout=60")

    assert code == 0, out
    [remark] = [line for line in out.splitlines() if line.startswith("not available: open-transactions: ")]
    assert PRIVILEGE[connection.vendor] in remark
    assert "--timeout" not in out


def test_only_server_level_doctor_checks_need_extra_privileges(waiting_job):
    checks = json.loads(run_doctor("--json", "--timeout=60")[0])["checks"]

    others = {each["check"] for each in checks if each["severity"] != Severity.OK}
    assert others <= {"open-transactions", "dead-rows", "standbys"}


def test_open_transactions_check_that_times_out_is_still_a_warning(waiting_job, monkeypatch):
    monkeypatch.setattr(server, "_POSTGRES_TRANSACTIONS_SQL", "SELECT pg_sleep(600)")
    monkeypatch.setattr(server, "_INNODB_TRANSACTIONS_SQL", "SELECT 1 FROM (SELECT 1) one WHERE SLEEP(600)")

    out, code = run_doctor("--timeout=1")

    assert code == 1
    [warning] = [line for line in out.splitlines() if line.startswith("warning: open-transactions: ")]
    assert "a longer --timeout" in warning


def test_commands_and_checks_work_with_limited_privileges(waiting_job):
    def printed(*arguments):
        out = StringIO()
        call_command(*arguments, stdout=out)
        return out.getvalue()

    assert "default" in printed("backwave_status", "--require-served", "--max-due-age=3600")
    assert "no issues" in printed("check", "--database=default", "--tag=database")
    assert "No migrations to apply" in printed("migrate", "django_backwave")
    assert "not-known" not in printed("backwave_why", waiting_job.id, "--json")
    schedules.put("nightly", add, "0 3 * * *", args=[1])
    assert "not-known" not in [each.code for each in schedules.why("nightly").reasons]


def test_why_finds_another_user_s_lock(waiting_job, administrator):
    with lock_all_jobs(administrator):
        reasons = django_backwave.why(waiting_job.id).reasons

    assert "locked" in [each.code for each in reasons]


def test_admin_health_and_metrics_pages_work_with_limited_privileges(waiting_job, caplog):
    client = staff_client("root", superuser=True)
    ours = [
        model._meta.model_name for model in admin.site._registry if model._meta.app_label == "django_backwave"
    ]
    pages = [
        *(admin_url(model, "changelist") for model in ours),
        admin_url("job", "change", waiting_job.id),
        reverse("admin:app_list", args=["django_backwave"]),
        reverse("backwave:health"),
        reverse("backwave:metrics"),
    ]

    for page in pages:
        response = client.get(page, follow=True)
        assert response.status_code == 200, page

    assert caplog.text == ""


@pytest.mark.slow
@pytest.mark.parametrize("administrator", [(JobSequence, SequenceEntry)], indirect=True)
def test_a_project_without_sequences_needs_no_rights_on_their_tables(caplog):
    """It has granted its rights per table, before a migration added those of sequences."""
    parent = add.using(key="parent", max_attempts=1).enqueue("no number")
    child = add.using(after=parent).enqueue(2)
    expired = add.using(expires=timezone.now() - timedelta(hours=1)).enqueue(3)  # only a sweep cancels it
    call_command("backwave_worker", "--drain")

    answer = json.loads(run_doctor("--json", "--timeout=60", "--max-dead=0")[0])
    checks = {each["check"]: each for each in answer["checks"]}
    assert "waits for a failed job" in checks["held-children"]["text"]
    assert [name for name, each in checks.items() if "sequence" in each["text"]] == []
    client = staff_client("root", superuser=True)
    # The menu still hides unused features. Limits are no example, because a worker stores the declared ones.
    assert admin_url("outgoing", "changelist") not in client.get(reverse("admin:index")).text
    assert child.id in client.get(admin_url("job", "changelist"), {"waits": "held"}).text

    operations.discard([parent.id], done=True)
    call_command("backwave_worker", "--drain")
    states = [add.get_result(each.id).state.label for each in (parent, child, expired)]
    assert states == ["cancelled", "succeeded", "cancelled"]

    call_command("backwave_prune", "--done-days=0", stdout=StringIO())
    assert not Job.objects.filter(pk=child.id).exists()
    assert "denied" not in caplog.text


@pytest.mark.parametrize("administrator", [(JobSequence, SequenceEntry)], indirect=True)
def test_the_test_helpers_need_no_rights_on_the_tables_of_sequences():
    child = add.using(after=add.enqueue(1)).enqueue(2)

    run_jobs()

    assert add.get_result(child.id).state.label == "succeeded"


@pytest.mark.parametrize("administrator", [(Worker,)], indirect=True)
def test_result_of_a_running_job_needs_no_rights_on_the_table_of_workers():
    result = add.enqueue(1)
    Job.objects.update(due_at=timezone.now() - timedelta(hours=2))
    claim("default", 1, worker="a", lease=60, using="default")

    result.refresh()

    assert result.started_at is not None


def test_a_migration_says_which_privilege_would_describe_its_blocker(waiting_job, administrator):
    with lock_all_jobs(administrator):
        session = blockers.find_blocker(Job._meta.db_table, index=False, using="default")

    assert PRIVILEGE[connection.vendor] in blockers.describe_remedy(session, "default")


@pytest.mark.only_on("mysql")
def test_mysql_error_is_classified_by_errno_even_if_it_has_a_sqlstate():
    """PyMySQL's errors have a `sqlstate` as psycopg's do, which hid the number of a missing privilege."""
    with pytest.raises(OperationalError) as raised, connection.cursor() as cursor:
        cursor.execute("SIGNAL SQLSTATE '70100' SET MYSQL_ERRNO = 1927")  # "Connection was killed"

    assert may_have_been_applied(raised.value)


@pytest.mark.parametrize("administrator", [[Action]], indirect=True)
@pytest.mark.parametrize(
    ("granted", "entries"), [("SELECT", 0), ("INSERT", 0), ("DELETE", 0), ("SELECT, INSERT", 2)]
)
def test_sweep_and_settle_cancel_children_whatever_the_rights_on_the_audit_log(
    administrator, granted, entries
):
    waiting, running = enqueue_job(), enqueue_job()
    children = enqueue_job(waiting), enqueue_job(running)
    attempt = start_job(running)
    table, user = Action._meta.db_table, connection.settings_dict["USER"]
    with administrator.cursor() as cursor:
        cursor.execute(f"GRANT ALL ON {table} TO {user}")
        operations.cancel([waiting.id, running.id], actor="ana")
        cursor.execute(f"REVOKE ALL ON {table} FROM {user}")
        cursor.execute(f"GRANT {granted} ON {table} TO {user}")

        settle_job(attempt, FATAL)
        sweep()

        cursor.execute(f"GRANT ALL ON {table} TO {user}")
    assert job_states(running, *children) == "cancelled cancelled cancelled"
    assert Action.objects.filter(result="cancelled through a parent").count() == entries


@pytest.mark.parametrize("administrator", [[Operation]], indirect=True)
def test_admins_buttons_need_no_privileges_on_the_table_of_clicks():
    client = staff_client("root", superuser=True)
    token = client.get(admin_url("job", "changelist")).context["csrf_token"]

    client.post(admin_url("pause", "pause"), {"csrfmiddlewaretoken": str(token), "target": "default"})

    assert Pause.objects.get().target == "default"
