"""The manual's class for a shared schema, under a real policy and a role that it applies to."""

import os

import pytest
from django.db import connection

from django_backwave import job
from tests.app.models import Entry
from tests.docs.code_blocks import DOCS, code_blocks
from tests.integration.tenants.support import WORKER_SETTINGS, call_as_everyone, refreshed
from tests.support.processes import run_command

pytestmark = [pytest.mark.slow, pytest.mark.only_on("postgres"), pytest.mark.django_db(transaction=True)]


@job
def list_entries():
    return [each.key for each in Entry.objects.all()]


@job
def list_entries_after_reconnect():
    connection.close()
    return list_entries.call()


@job(atomic=True)
def list_entries_atomically():
    return list_entries.call()


@job(takes_context=True, steps=["list"])
def list_entries_in_step(context):
    return context.step("list", list_entries.func)


@job
async def list_entries_from_coroutine():
    return [each.key async for each in Entry.objects.all()]


@pytest.fixture
def role_under_policy():
    role, table = f"backwave_tenant_{os.getpid()}", Entry._meta.db_table
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE ROLE {role} IN ROLE pg_read_all_data, pg_write_all_data")
        cursor.execute(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")
        cursor.execute(f"CREATE POLICY own ON {table} USING (key = current_setting('app.tenant', true))")
        yield role
        cursor.execute(f"DROP POLICY own ON {table}")
        cursor.execute(f"ALTER TABLE {table} DISABLE ROW LEVEL SECURITY")
        cursor.execute(f"DROP ROLE {role}")


def test_each_job_sees_only_its_tenants_rows(role_under_policy, tmp_path):
    [code] = [each.code for each in code_blocks(DOCS / "tenants.md") if "set_config" in each.code]
    (tmp_path / "shop_tenants.py").write_text(code)
    Entry.objects.bulk_create([Entry(key="acme"), Entry(key="globex")])
    tasks = [
        list_entries,
        list_entries_after_reconnect,
        list_entries_atomically,
        list_entries_in_step,
        list_entries_from_coroutine,
    ]
    groups = [call_as_everyone(task.enqueue) for task in tasks * 2]

    process = run_command(
        "backwave_worker",
        "--drain",
        "--concurrency=2",
        DJANGO_SETTINGS_MODULE=WORKER_SETTINGS,
        BACKWAVE_TEST_TENANTS="shop_tenants.Tenants",
        BACKWAVE_TEST_MODULES=__name__,
        PYTHONPATH=str(tmp_path),
        PGOPTIONS=f"-c role={role_under_policy}",
    )

    for results in groups:
        assert refreshed(results, "output") == [["acme"], ["globex"], []], str(process)
