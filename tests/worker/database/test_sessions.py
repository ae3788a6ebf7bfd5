"""The worker's own connections lead to the tables that the project means, or it does not start."""

from __future__ import annotations

import ssl

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, connections

from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.monitoring.doctor.schema import MODELS
from django_backwave.store.result_waits import JobEndListener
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


@pytest.mark.slow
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


@pytest.fixture
def ssl_context_in_options(monkeypatch):
    """Put an object that can't be copied into ``OPTIONS``, for an engine that takes it out again."""
    engine = type(connections["default"])
    get_params = engine.get_connection_params

    def get_params_without_context(wrapper):
        params = get_params(wrapper)
        assert params.pop("tls") is context
        return params

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "tls", context)
    monkeypatch.setattr(engine, "get_connection_params", get_params_without_context)
    monkeypatch.setattr(sessions, "_pooler_infos", {})


@pytest.mark.usefixtures("ssl_context_in_options")
def test_worker_connections_open_with_an_ssl_context_in_the_options():
    options = dict(connection.settings_dict["OPTIONS"])

    sessions.detect_pooler_info("default")
    with sessions.second_connection("default", lease=60.0) as ours:
        assert query_column(ours, "SELECT 1") == [1]

    assert connection.settings_dict["OPTIONS"] == options


@pytest.mark.only_on("postgres")
@pytest.mark.usefixtures("ssl_context_in_options")
def test_waiting_for_a_result_listens_with_an_ssl_context_in_the_options():
    listener = JobEndListener.try_open("default")

    assert listener is not None
    listener.close()
