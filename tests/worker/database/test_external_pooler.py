"""A worker behind a pooler: it does without startup parameters, whatever the refusal says."""

from __future__ import annotations

import struct

import pytest
from django.db import OperationalError, connections, transaction

from django_backwave.core.states import JobState
from django_backwave.models import Job, Worker
from django_backwave.monitoring.doctor.diagnosis import run_all_checks
from django_backwave.store.result_waits import JobEndListener
from django_backwave.worker.database import sessions
from tests.app.models import Entry
from tests.features.runners import support as runners
from tests.support.postgres_server import PostgresServer
from tests.support.processes import wait_until
from tests.support.tcp_proxy import Proxy
from tests.worker.database_servers import alias_on, pgbouncer, query_column, server_environment
from tests.worker.handlers import write_and_enqueue, write_to_journal
from tests.worker.support import enqueue, reload_job, run_worker, wait_for_state, worker

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres")]

REFUSAL = "Feature not supported: this proxy currently does not support command-line options"
FIELDS = f"SFATAL\0VFATAL\0C0A000\0M{REFUSAL}\0\0".encode()


@pytest.fixture(scope="module")
def server():
    with PostgresServer() as server:
        yield server


@pytest.fixture
def pooler(server, monkeypatch):
    """Give a pooler before a server, which has the aliases "direct" and, by the pooler, "pooled"."""
    monkeypatch.setattr(sessions, "_pooler_infos", {})
    with Proxy(server.port) as proxy, alias_on(server, "direct"), alias_on(server, "pooled"):
        proxy.refuse(b"\0options\0", answer=b"E" + struct.pack("!I", len(FIELDS) + 4) + FIELDS)
        connections["pooled"].close()
        connections["pooled"].settings_dict["PORT"] = proxy.port
        yield proxy


@pytest.mark.usefixtures("pooler")
def test_pooler_is_detected_by_its_rejection_of_startup_options():
    assert not sessions.detect_pooler_info("direct").pooled
    assert sessions.detect_pooler_info("pooled").pooled


@pytest.mark.usefixtures("pooler")
def test_detect_pooler_info_raises_if_the_server_is_unreachable():
    connections["pooled"].settings_dict["PORT"] = 1

    with pytest.raises(OperationalError):
        sessions.detect_pooler_info("pooled")


def test_worker_runs_behind_a_pooler_that_rejects_startup_options(server, pooler):
    job = enqueue("write_to_journal", "/dev/null", "once", using="direct")

    process = run_worker("--drain", **server_environment(server, pooler.port))

    assert process.code == 0
    assert process.lines_with("WARNING", "action=pooler_found", "database=default")
    assert not process.lines_with(REFUSAL)
    assert reload_job(job).job_state is JobState.SUCCEEDED


@pytest.mark.parametrize("ignored", ["", "options"], ids=["refuses", "ignores"])
def test_listen_is_not_used_through_pgbouncer(server, tmp_path, ignored):
    """It has one session on the server, which all clients get in turn."""
    with alias_on(server, "pooled"), pgbouncer(server, tmp_path, ignored=ignored) as port:
        connections["pooled"].close()
        connections["pooled"].settings_dict["PORT"] = port
        with worker("--poll", "0.1", **server_environment(server, port)) as process:
            process.wait_for("action=notify_unavailable", "error=pooler", 'BACKWAVE["NOTIFY"]')
            wait_for_state(
                enqueue("write_to_journal", "/dev/null", "polled", using="pooled"), JobState.SUCCEEDED
            )
            with pytest.raises(OperationalError, match="behind a pooler"):
                JobEndListener.try_open("pooled")

            assert query_column("pooled", "SELECT pg_listening_channels()") == []
            assert process.lines_with("action=pooler_found")


@pytest.mark.parametrize("ignored", ["", "options"], ids=["refuses", "ignores"])
def test_a_chain_of_atomic_jobs_with_keys_runs_through_pgbouncer(server, tmp_path, settings, ignored):
    settings.BACKWAVE = {"DATABASE": "pooled"}
    with alias_on(server, "pooled"), pgbouncer(server, tmp_path, ignored=ignored) as port:
        connections["pooled"].close()
        connections["pooled"].settings_dict["PORT"] = port
        names, links = [f"{ignored}{number}" for number in range(3)], []
        with transaction.atomic(using="pooled"):
            for name in names:
                link = write_and_enqueue.using(key=name, after=links[-1:], tags=["chain"], expires=600)
                links.append(link.enqueue(name))
                assert link.enqueue(name).id == links[-1].id

        process = run_worker("--drain", **server_environment(server, port))

        assert process.code == 0
        assert not process.lines_with("action=database_trouble")
        assert {job.job_state for job in Job.objects.using("pooled")} == {JobState.SUCCEEDED}
        written = Entry.objects.using("pooled").filter(key__in=names).order_by("pk")
        assert [entry.key for entry in written] == names


@pytest.mark.parametrize("ignored", ["", "options"], ids=["refuses", "ignores"])
def test_a_sequence_of_plain_and_atomic_jobs_runs_in_order_through_pgbouncer(
    server, tmp_path, settings, ignored
):
    settings.BACKWAVE = {"DATABASE": "pooled"}
    with alias_on(server, "pooled"), pgbouncer(server, tmp_path, ignored=ignored, size=3) as port:
        connections["pooled"].close()
        connections["pooled"].settings_dict["PORT"] = port
        ids = []
        for number in range(10):
            ids.append(write_to_journal.using(sequence="both").enqueue("/dev/null", "plain").id)
            ids.append(write_and_enqueue.using(sequence="both").enqueue(f"ordered:{ignored}{number}").id)

        process = run_worker("--drain", **server_environment(server, port))

        assert process.code == 0
        assert not process.lines_with("action=database_trouble")
        jobs = Job.objects.using("pooled").filter(pk__in=ids, state=JobState.SUCCEEDED, attempt=1)
        assert [str(job.pk) for job in jobs.order_by("finished_at")] == ids
        assert query_column("pooled", "SELECT name FROM pg_prepared_statements") == []


def test_a_runner_sets_nothing_in_a_session_of_pgbouncer(server, tmp_path):
    name = "client_connection_check_interval"
    with alias_on(server, "direct"), pgbouncer(server, tmp_path, ignored="") as port:
        job = runners.enqueue("report_database_setting", name, using="direct")
        with runners.worker(tmp_path, **server_environment(server, port)):
            assert runners.wait_for_output(job) == ["0", False]


@pytest.mark.parametrize(("workers_alias", "severity"), [("pooled", "note"), ("direct", "ok")])
def test_the_doctor_advises_a_direct_alias_only_if_workers_use_pgbouncer(
    server, tmp_path, workers_alias, severity
):
    with (
        alias_on(server, "direct"),
        alias_on(server, "pooled"),
        pgbouncer(server, tmp_path, ignored="") as port,
    ):
        connections["pooled"].close()
        connections["pooled"].settings_dict["PORT"] = port
        Worker.objects.using("direct").all().delete()  # of earlier tests on this server
        with worker(**server_environment(server, port if workers_alias == "pooled" else server.port)):
            wait_until(Worker.objects.using("direct").exists)
            [answer] = [each for each in run_all_checks(known=[], using="pooled") if each.check == "pooler"]

    assert answer.severity == severity
    assert ("--database" in answer.remedy) == (severity == "note")


def test_a_job_resets_no_other_clients_session_behind_pgbouncer(server, tmp_path):
    """It has one session on the server, which all clients get in turn."""
    with alias_on(server, "pooled"), pgbouncer(server, tmp_path, ignored="") as port:
        connections["pooled"].close()
        connections["pooled"].settings_dict["PORT"] = port
        query_column("pooled", "SET work_mem = '7MB'")
        jobs = [enqueue("entry_exists", "x", using="pooled") for _ in range(3)]

        assert run_worker("--drain", **server_environment(server, port)).code == 0

        assert {reload_job(each).job_state for each in jobs} == {JobState.SUCCEEDED}
        assert query_column("pooled", "SHOW work_mem") == ["7MB"]
