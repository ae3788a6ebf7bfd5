"""Faults that close no socket: what a lapsed attempt holds comes free, and a dead connection is noticed."""

import json
import os
import signal
import socket
import time
from contextlib import closing, contextmanager, suppress
from types import SimpleNamespace
from uuid import uuid4

import pytest
from django.db import Error, NotSupportedError, connection, connections, transaction

from django_backwave import system
from django_backwave.core.states import JobState
from django_backwave.core.work import AttemptKey
from django_backwave.models import Job
from django_backwave.store.database import attempt_sessions
from django_backwave.store.database.unresponsive import duplicate_socket, shutdown_socket
from django_backwave.worker.database import lost_sessions, safeguards, sessions
from tests.app.models import Account
from tests.support.factories import claimed_job, ready_job
from tests.support.postgres_server import PostgresServer
from tests.support.processes import read_journal, wait_until
from tests.support.tcp_proxy import Proxy
from tests.worker.connection_limit import connection_limited_user
from tests.worker.database_servers import alias_on, pgbouncer
from tests.worker.support import SHORT_LEASE, attempt_history, end_lease, wait_for_state, worker

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres", "mysql")]

SELLING = {"BACKWAVE_TEST_MODULES": "tests.worker.locking_handlers"}


def enqueue_sale_job(name, *args):
    return ready_job(now=None, name=f"sell.{name}", payload=json.dumps({"args": args, "kwargs": {}}))


def wait_for_frozen_pid(folder):
    [line] = wait_until(lambda: read_journal(folder / "journal"))
    return int(line.split()[1])


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [
        "freeze_in_atomic_job",
        "freeze_in_own_transaction",
        "freeze_in_async_job",
        "freeze_in_runner",
        "freeze_in_step",
        "freeze_before_commit",
    ],
)
def test_the_transaction_of_a_frozen_worker_ends_with_its_lease(tmp_path, kind):
    Account.objects.create(cents=0)
    job = enqueue_sale_job(kind, str(tmp_path))
    # That lease must run out by the clock, because the frozen transaction has locked its row.
    with worker(*(SHORT_LEASE if kind == "freeze_before_commit" else ()), **SELLING) as first:
        pid = wait_for_frozen_pid(tmp_path)
        with worker(**SELLING) as second:
            if kind != "freeze_before_commit":
                first.send(signal.SIGSTOP)
                time.sleep(0.5)  # a younger transaction is left alone
                end_lease(job)
            wait_for_state(job, JobState.SUCCEEDED)
            second.wait_for("INFO", "action=sessions_ended count=1")
        os.kill(pid, signal.SIGCONT)
        first.send(signal.SIGCONT)
        first.wait_for(f"job={job.pk}", "outcome=stale")
        wait_for_state(enqueue_sale_job("count_in_serializable_transaction"), JobState.SUCCEEDED)

    assert attempt_history(job) == [(1, "abandoned"), (2, "succeeded")]
    assert Account.objects.get().cents == 1
    # asgiref drops the error of a call that fails just as its task is cancelled, and asyncio then logs that.
    assert first.lines_with("ERROR") == first.lines_with("ERROR", "Future exception was never retrieved")


@pytest.mark.slow
def test_sweep_continues_without_permission_to_terminate_a_session(tmp_path):
    Account.objects.create(cents=0)
    job = enqueue_sale_job("freeze_in_atomic_job", str(tmp_path))
    with worker(**SELLING) as first, connection_limited_user(9) as user:
        wait_for_frozen_pid(tmp_path)
        end_lease(job)
        with worker("--queue", "other", **user.environment) as second:
            second.wait_for("WARNING", "action=sessions_not_ended")
            wait_for_state(job, JobState.READY)
        first.send(signal.SIGCONT)


@contextmanager
def open_worker_connection(of="default", *, own=None, **options):
    """Give a connection as a worker has it. ``own``: the route, for one of the worker's own."""
    with closing(connections[of].copy()) as made:
        made.settings_dict["OPTIONS"] |= options
        if own:
            made.settings_dict = sessions._worker_settings(made, own, lease=2)
        made.ensure_connection()
        safeguards._safeguard_connection(made)
        yield made


def query_as_job(made, job=None, sql="SELECT 1"):
    token = safeguards.current_attempt.set((made.alias, job))
    try:
        with made.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchone()[0]
    finally:
        safeguards.current_attempt.reset(token)


def test_cursor_of_a_closed_connection_raises_the_drivers_own_error():
    with open_worker_connection() as made:
        cursor = made.cursor()
        made.close()

        with pytest.raises(Error):
            cursor.execute("SELECT 1")


def test_terminate_sessions_ends_only_the_given_attempts_session():
    lapsed, other = claimed_job(), claimed_job()
    with (
        open_worker_connection() as its,
        open_worker_connection() as next_attempt,
        open_worker_connection() as another,
        open_worker_connection() as used_again,
    ):
        used_again.set_autocommit(False)
        query_as_job(used_again, lapsed)
        used_again.commit()
        used_again.set_autocommit(True)
        query_as_job(used_again, other)
        for made, job in ((its, lapsed), (next_attempt, lapsed._replace(attempt=2)), (another, other)):
            made.set_autocommit(False)
            query_as_job(made, job)

        assert wait_until(lambda: attempt_sessions.terminate_sessions([lapsed.key], using="default")) == 1

        wait_until(lambda: not its.is_usable())
        assert [each.is_usable() for each in (next_attempt, another, used_again)] == [True] * 3


def test_a_new_connection_ends_the_transaction_that_a_lost_one_has_left_on_the_server(caplog):
    job, account = claimed_job(), Account.objects.create(cents=0)
    with Proxy(int(connection.settings_dict["PORT"])) as proxy, closing(connection.copy("its")) as its:
        connections["its"] = its
        its.settings_dict["PORT"] = proxy.port
        its.ensure_connection()
        safeguards._safeguard_connection(its)
        its.set_autocommit(False)
        query_as_job(its, job, f"SELECT cents FROM {Account._meta.db_table} FOR UPDATE")  # noqa: S608
        time.sleep(0.6)
        proxy.freeze()  # so the server doesn't hear of the end
        if shutdown_socket(its.connection):
            assert not its.is_usable()
        its.close()

        with caplog.at_level("INFO", "django_backwave"):
            reconnect(its)

        with transaction.atomic():
            wait_until(Account.objects.select_for_update(skip_locked=True).filter(pk=account.pk).first)
    del connections["its"]
    assert f"action=lost_session_ended job={job.job_id}" in caplog.text


def reconnect(made):
    made.ensure_connection()
    safeguards._safeguard_connection(made)


def break_connection(made):
    """Make the driver find a connection broken, as far as it can tell that from closed."""
    if shutdown_socket(made.connection):
        assert not made.is_usable()
    made.close()


class FakeMySQLConnectorConnection:
    """A driver's connection with the attributes of MySQL Connector/Python's."""

    def __init__(self, raw):
        self._raw, self.connection_id = raw, raw.thread_id()

    def __getattr__(self, name):
        if name in ("thread_id", "open", "fileno"):
            raise AttributeError(name)
        return getattr(self._raw, name)


@pytest.mark.only_on("mysql")
def test_handler_can_connect_and_reconnect_with_mysql_connector_python():
    job = claimed_job()
    with closing(connection.copy()) as its:
        for _ in range(2):
            its.ensure_connection()
            its.connection = FakeMySQLConnectorConnection(its.connection)
            safeguards._safeguard_connection(its)
            its.set_autocommit(False)

            assert query_as_job(its, job, "SELECT CONNECTION_ID()") == attempt_sessions.session_id(its)
            its.close()


def test_a_thread_that_reconnects_spares_the_transaction_of_its_sibling():
    job = claimed_job()
    with open_worker_connection() as sibling, open_worker_connection() as its:
        its.alias = "its"
        connections["its"] = its
        for made in (sibling, its):
            made.set_autocommit(False)
            query_as_job(made, job)
        time.sleep(0.6)  # a younger transaction is left alone anyway
        break_connection(its)
        wait_until(lambda: len(attempt_sessions.find_sessions([job.key], using="default")) == 1)

        reconnect(its)

        assert query_as_job(sibling, job) == 1
    del connections["its"]


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize(("other_user", "is_ended"), [(None, True), ("thread", False), ("fork", False)])
def test_lost_session_behind_a_pooler_is_terminated_only_if_its_name_is_unshared(
    monkeypatch, other_user, is_ended
):
    job = claimed_job()
    monkeypatch.setattr(attempt_sessions, "session_id", lambda _: -1)
    monkeypatch.setattr(lost_sessions, "_handler_has_forked", other_user == "fork")
    with (
        closing(connection.copy()) as left_over,
        open_worker_connection() as thread,
        open_worker_connection() as its,
    ):
        left_over.set_autocommit(False)
        query_as_job(left_over, sql=f"SELECT set_config('application_name', 'backwave {job.job_id} 1', true)")
        its.alias = "its"
        connections["its"] = its
        for made in (its, thread) if other_user == "thread" else (its,):
            made.set_autocommit(False)
            query_as_job(made, job)
            made.commit()
        time.sleep(0.6)
        break_connection(its)

        reconnect(its)

        wait_until(lambda: left_over.is_usable() is not is_ended)
        assert bool(attempt_sessions.find_sessions([job.key], using="default")) is not is_ended
    del connections["its"]


@pytest.mark.only_on("mysql")
def test_nothing_is_killed_through_a_proxy_with_session_ids_of_its_own(monkeypatch):
    job = claimed_job()
    with open_worker_connection() as its:
        its.set_autocommit(False)
        query_as_job(its, job)
        monkeypatch.setattr(attempt_sessions, "session_id", lambda _: 0)

        with pytest.raises(NotSupportedError, match="proxy"):
            attempt_sessions.terminate_sessions([job.key], using="default")

        assert its.is_usable()


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("first", ["copy", "callproc", "raw"])
def test_transaction_begun_outside_execute_gets_application_name_on_the_next_query(first):
    job = claimed_job()
    with open_worker_connection(application_name="shop") as made:
        made.set_autocommit(False)
        with made.cursor() as cursor:
            if first == "copy":
                with cursor.copy("COPY (SELECT 1) TO STDOUT") as rows:
                    list(rows)
            elif first == "callproc":
                cursor.callproc("now")
            else:  # as django-tenants does
                made.connection.execute("SET search_path = public")

        assert query_as_job(made, job, "SHOW application_name") == f"backwave {job.job_id} 1"


@pytest.mark.only_on("postgres")
def test_application_name_set_by_the_handler_is_kept():
    job = claimed_job()
    with open_worker_connection() as made:
        made.set_autocommit(False)
        query_as_job(made, job, "SELECT set_config('application_name', 'billing', true)")

        assert query_as_job(made, job, "SHOW application_name") == "billing"


def test_terminate_sessions_ignores_other_databases_on_the_same_server():
    job, copy = claimed_job(), connection.copy("copy")
    copy.settings_dict["NAME"] = "postgres" if connection.vendor == "postgresql" else "information_schema"
    connections["copy"] = copy
    with closing(copy), open_worker_connection() as its:
        its.set_autocommit(False)
        query_as_job(its, job)
        time.sleep(0.6)

        assert attempt_sessions.terminate_sessions([job.key], using="copy") == 0
        assert attempt_sessions.terminate_sessions([job.key, AttemptKey(uuid4(), 1)], using="default") == 1
    del connections["copy"]


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize(
    ("given", "level"), [({}, "read committed"), ({"isolation_level": 4}, "serializable")]
)
def test_application_name_is_set_per_transaction_and_keeps_the_isolation_level(given, level):
    job = claimed_job()
    with open_worker_connection(application_name="shop", **given) as made:
        made.set_autocommit(False)

        assert query_as_job(made, job, "SHOW application_name") == f"backwave {job.job_id} 1"
        assert query_as_job(made, job, "SHOW transaction_isolation") == level
        made.commit()
        made.set_autocommit(True)
        assert query_as_job(made, job, "SHOW application_name") == "shop"


@pytest.mark.slow
@pytest.mark.only_on("postgres")
def test_terminate_sessions_spares_the_next_client_of_a_pooled_session(tmp_path):
    job = claimed_job()
    with (
        PostgresServer() as server,
        alias_on(server, "direct"),
        pgbouncer(server, tmp_path, ignored="") as port,
        open_worker_connection("direct") as its,
        open_worker_connection("direct") as next_client,
    ):
        for made in (its, next_client):
            made.close()
            made.settings_dict["PORT"] = port
            made.set_autocommit(False)
        pid = query_as_job(its, job, "SELECT pg_backend_pid()")
        its.commit()
        assert query_as_job(next_client, None, "SELECT pg_backend_pid()") == pid
        time.sleep(0.6)
        assert attempt_sessions.terminate_sessions([job.key], using="direct") == 0
        next_client.commit()

        query_as_job(its, job)
        wait_until(lambda: attempt_sessions.terminate_sessions([job.key], using="direct"))
        assert query_as_job(next_client, None, "SELECT pg_backend_pid()") != pid


def test_workers_idle_transaction_times_out_without_startup_options():
    if connection.vendor == "mysql" and not connection.mysql_is_mariadb:
        sql, expected = "SELECT @@wait_timeout", sessions.MAX_STATEMENT_SECONDS
        with open_worker_connection(own=sessions.PoolerInfo()) as own:
            assert query_as_job(own, sql=sql) == expected
        return
    job = ready_job()
    with open_worker_connection(own=sessions.PoolerInfo(pooled=True)) as own:
        own.set_autocommit(False)
        query_as_job(own, sql=f"SELECT state FROM {Job._meta.db_table} FOR UPDATE")  # noqa: S608

        assert Job.objects.filter(pk=job.pk).update(priority=1) == 1  # it waits for the lock
        assert not own.is_usable()


def tcp_keepalive_options(made):
    names = ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT", "TCP_USER_TIMEOUT")
    with duplicate_socket(made.connection) as twin:
        return [twin.getsockopt(socket.IPPROTO_TCP, getattr(socket, name)) for name in names]


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="needs Linux")
class TestKeepalives:
    def test_handler_connection_gets_tcp_keepalives(self):
        socket.setdefaulttimeout(5)  # as some projects do; the driver's socket must stay as it is
        try:
            with open_worker_connection() as made:
                if not hasattr(made.connection, "fileno"):
                    assert duplicate_socket(made.connection) is None  # PyMySQL
                    return
                assert tcp_keepalive_options(made) == [5, 5, 5, 0]
                assert query_as_job(made) == 1
        finally:
            socket.setdefaulttimeout(None)

    @pytest.mark.only_on("postgres")
    def test_projects_own_keepalive_options_are_kept(self):
        with socket.socket() as fresh:
            idle, interval, count, _ = tcp_keepalive_options(SimpleNamespace(connection=fresh))
        with open_worker_connection(keepalives_idle=77) as own, open_worker_connection(keepalives=0) as off:
            assert tcp_keepalive_options(own) == [77, interval, count, 0]
            assert tcp_keepalive_options(off) == [idle, interval, count, 0]
        with open_worker_connection(tcp_user_timeout=9000) as impatient:
            assert tcp_keepalive_options(impatient) == [5, 5, 5, 9000]
            assert query_as_job(impatient, sql="SHOW tcp_keepalives_idle") == "5"

    def test_a_peer_that_only_stops_reading_does_not_count_as_gone(self):
        """That is what PostgreSQL does while a COPY waits for a lock."""
        with socket.create_server(("127.0.0.1", 0)) as server:
            server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            with socket.create_connection(server.getsockname()) as client, server.accept()[0]:
                client.setblocking(False)
                with suppress(BlockingIOError):
                    while True:
                        client.send(bytes(65536))

                def is_probing():
                    assert not system.has_unacknowledged_data(client, seconds=0)
                    backoff = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[4]
                    return backoff >= 3

                wait_until(is_probing)
