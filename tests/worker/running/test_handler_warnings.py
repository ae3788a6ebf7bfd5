"""The warnings about what a handler leaves undone, or does to its transaction."""

import asyncio
import contextvars
from contextlib import contextmanager

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction

from django_backwave import job
from django_backwave.exceptions import LikelyMistake
from django_backwave.testing import run_jobs

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.repeat_on("mysql")]


async def send_mail():
    await asyncio.Event().wait()


@job
async def starts_a_task(how):
    task = asyncio.create_task(send_mail(), context=contextvars.Context() if how == "apart" else None)
    if how == "cancelled":
        task.cancel()
    if how == "failed":
        raise OSError


@job(atomic=True)
def runs_sql(*statements):
    with connection.cursor() as cursor:
        for sql in statements:
            cursor.execute(sql)


@job(atomic=True)
def rolls_a_savepoint_back():
    with transaction.atomic():
        transaction.set_rollback(True)


def test_unfinished_asyncio_task_triggers_a_likely_mistake_warning():
    starts_a_task.enqueue("forgotten")

    with pytest.warns(LikelyMistake, match="starts_a_task has returned before its tasks.*send_mail"):
        run_jobs()


@pytest.mark.parametrize("how", ["apart", "cancelled", "failed"])
def test_no_warning_for_a_detached_or_cancelled_task_or_a_failed_handler(how, caplog):
    starts_a_task.enqueue(how)

    assert run_jobs(raise_errors=False)
    assert "likely_mistake" not in caplog.text


@pytest.mark.parametrize("sql", ["COMMIT", " rollback;"])
def test_raw_commit_or_rollback_in_an_atomic_job_warns(sql):
    runs_sql.enqueue(sql)

    with pytest.warns(LikelyMistake, match="runs_sql ends its atomic transaction with (COMMIT|ROLLBACK)"):
        run_jobs(raise_errors=False)


@pytest.mark.only_on("mysql")
def test_ddl_in_an_atomic_job_warns_on_mysql():
    runs_sql.enqueue("DROP TABLE IF EXISTS no_such_table")

    with pytest.warns(LikelyMistake, match="with DROP"):
        run_jobs(raise_errors=False)


def test_savepoint_rollback_and_temporary_table_in_an_atomic_job_do_not_warn():
    rolls_a_savepoint_back.enqueue()
    drop = "DROP TEMPORARY TABLE" if connection.vendor == "mysql" else "DROP TABLE"
    runs_sql.enqueue("CREATE TEMPORARY TABLE scratch (n int)", f"{drop} scratch")

    assert len(run_jobs()) == 2


@contextmanager
def in_schema(context):
    """What ``schema_context`` of django-tenants does."""
    own = connections["default"]
    former = own.tenant
    own.set_tenant("acme")
    yield
    own.set_tenant(former)


@job
async def reads_tenant():
    return await sync_to_async(lambda: connection.tenant)()


def test_a_hooks_tenant_holds_for_the_queries_of_an_async_handler(settings, monkeypatch):
    kind = type(connections["default"])
    monkeypatch.setattr(kind, "tenant", "public", raising=False)
    monkeypatch.setattr(kind, "set_tenant", lambda self, to: setattr(self, "tenant", to), raising=False)
    settings.BACKWAVE = {"AROUND": [f"{__name__}.in_schema"]}
    reads_tenant.enqueue()

    assert [run.result.output for run in run_jobs()] == ["acme"]
    assert vars(connections["default"]).pop("tenant") == "public"
