"""The worker's own connections lead to the tables that the project means, or it does not start."""

from __future__ import annotations

import pytest
from django.core.management import CommandError, call_command
from django.db import connection

from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.monitoring.doctor.schema import MODELS
from django_backwave.worker.database import sessions
from tests.worker.database_servers import query_column
from tests.worker.support import enqueue, reload_job, run_worker

pytestmark = pytest.mark.django_db(transaction=True)

TENANT = "-c search_path=tenant"


@pytest.fixture
def tenant(monkeypatch):
    """Make a second schema with our tables."""
    monkeypatch.setattr(sessions, "_pooler_infos", {})
    query_column("default", "CREATE SCHEMA tenant")
    for table in (model._meta.db_table for model in MODELS):
        query_column("default", f"CREATE TABLE tenant.{table} (LIKE {table} INCLUDING ALL)")
    yield
    query_column("default", "SET search_path = public; DROP SCHEMA tenant CASCADE")


@pytest.mark.process
@pytest.mark.sample
@pytest.mark.only_on("postgres")
def test_a_worker_runs_the_jobs_of_the_schema_in_pgoptions(tenant):
    public = enqueue("write_to_journal", "/dev/null", "public")
    query_column("default", "SET search_path = tenant")
    enqueue("write_to_journal", "/dev/null", "tenant")

    assert run_worker("--drain", PGOPTIONS=TENANT).code == 0

    assert Job.objects.get().output == "tenant"
    query_column("default", "SET search_path = public")
    assert reload_job(public).job_state is JobState.READY


@pytest.mark.only_on("postgres")
def test_worker_connection_options_are_appended_to_those_of_a_pg_service_file(tenant, tmp_path, monkeypatch):
    (tmp_path / "services").write_text(f"[shop]\noptions={TENANT} -c statement_timeout=0\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "service", "shop")

    sessions.detect_pooler_info("default")

    with sessions.second_connection("default", lease=60.0) as ours:
        assert query_column(ours, "SHOW search_path") + query_column(ours, "SHOW statement_timeout") == [
            "tenant",
            "30s",
        ]


@pytest.mark.only_on("postgres")
def test_a_worker_whose_own_connections_lack_the_tables_does_not_start(tenant, monkeypatch):
    """As under django-tenants, which sets the schema of the command's connection alone."""
    monkeypatch.setenv("PGOPTIONS", "-c search_path=nowhere")

    with pytest.raises(CommandError, match=r"own connections .* no table .*SHARED_APPS") as refused:
        call_command("backwave_worker", "--drain")

    assert refused.value.returncode == 1
