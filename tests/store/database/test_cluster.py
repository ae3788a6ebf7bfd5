"""The doctor and workers notice several writers. The answers of a cluster are made up here."""

import logging
from unittest.mock import Mock

import pytest
from django.db import OperationalError, connection
from django.test.utils import CaptureQueriesContext

from django_backwave.models import Job
from django_backwave.monitoring.doctor import CheckLimits, Severity
from django_backwave.monitoring.doctor import server as doctor
from django_backwave.monitoring.doctor.run_checks import CheckGroup, run_check_group
from django_backwave.store.database import cluster
from django_backwave.store.enqueue.unique import generations
from django_backwave.worker import clock
from django_backwave.worker.maintenance.tasks import SWEEP
from tests.api.handlers import send_receipt
from tests.worker import support

pytestmark = pytest.mark.django_db(transaction=True)

GROUP = {"group_replication_group_name": "a", "group_replication_single_primary_mode": "OFF"}


class FakeClusterNode(dict):
    """A server's variables and counters. ``meanwhile`` is what happens while the doctor waits."""

    meanwhile = dict

    def show(self, _what, names, _using):
        if "error" in self:
            raise self["error"]
        return {name: str(self[name]) for name in names if name in self}

    def galera(self):
        self.update(wsrep_on="ON", wsrep_gcomm_uuid="n1", wsrep_cluster_conf_id=3, threads_running=1)
        self.update(uptime=50, uptime_since_flush_status=50, wsrep_replicated=100, wsrep_last_committed=500)


@pytest.fixture
def cluster_node(monkeypatch):
    node = FakeClusterNode()
    monkeypatch.setattr(cluster, "connections", {"default": Mock(vendor="mysql")})
    monkeypatch.setattr(cluster, "_run_show", node.show)
    monkeypatch.setattr(doctor, "time", Mock(sleep=lambda _: node.meanwhile()))
    return node


def writers_check_severity():
    [result] = run_check_group(
        CheckGroup(("writers",), lambda: doctor.check_cluster_writers(using="default")),
        CheckLimits(),
        "default",
    )
    return result.severity


def test_cluster_check_on_a_single_server_takes_at_most_one_query():
    with CaptureQueriesContext(connection) as sent:
        assert list(doctor.check_cluster_writers(using="default")) == []

    assert len(sent) == (connection.vendor == "mysql")


@pytest.mark.only_on("mysql")
def test_duplicate_enqueue_on_a_cluster_writes_the_job_row_without_changing_it(monkeypatch):
    def rows_written_by_a_duplicate():
        with connection.cursor() as cursor:
            cursor.execute("SHOW SESSION STATUS LIKE 'Handler_update'")
            before = int(cursor.fetchone()[1])
            assert not send_receipt.using(key="7").enqueue(7).created
            cursor.execute("SHOW SESSION STATUS LIKE 'Handler_update'")
            return int(cursor.fetchone()[1]) - before

    send_receipt.using(key="7").enqueue(7)
    row = Job.objects.values().get()
    assert not cluster.is_cluster_node("default")
    alone = rows_written_by_a_duplicate()
    monkeypatch.setattr(generations, "is_cluster_node", lambda _: True)

    assert rows_written_by_a_duplicate() == alone + 2
    assert Job.objects.values().get() == row


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        (GROUP, Severity.ERROR),
        (GROUP | {"group_replication_single_primary_mode": "ON"}, Severity.OK),
        (GROUP | {"group_replication_group_name": ""}, Severity.OK),
        ({"wsrep_on": "OFF"}, Severity.OK),
        ({"wsrep_on": "ON"}, Severity.NOTE),
        ({"error": OperationalError(1142, "denied")}, Severity.UNAVAILABLE),
    ],
)
def test_doctor_severity_follows_the_cluster_variables(cluster_node, variables, expected):
    cluster_node.update(variables)

    assert writers_check_severity() is expected


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ({}, {"wsrep_last_committed": 510}, Severity.WARNING),
        ({}, {"wsrep_last_committed": 910, "wsrep_replicated": 500}, Severity.WARNING),
        ({}, {"wsrep_last_committed": 900, "wsrep_replicated": 500}, Severity.NOTE),
        ({"threads_running": 11}, {"wsrep_last_committed": 510, "threads_running": 1}, Severity.NOTE),
        ({}, {"wsrep_last_committed": 510, "wsrep_cluster_conf_id": 4}, Severity.NOTE),
        ({}, {"wsrep_replicated": 0, "wsrep_gcomm_uuid": "n2"}, Severity.NOTE),
        ({}, {"wsrep_replicated": 0, "uptime_since_flush_status": 0}, Severity.NOTE),
    ],
    ids=["others", "both", "own", "own under way", "a node joins", "failover", "flush"],
)
def test_on_galera_only_the_commits_of_other_nodes_count(cluster_node, before, after, expected):
    cluster_node.galera()
    cluster_node.update(before)
    cluster_node.meanwhile = lambda: cluster_node.update(after)

    assert writers_check_severity() is expected


@pytest.fixture
def sweep_at(monkeypatch):
    """Return a function that lets one worker sweep at an instant, and returns the levels of its lines."""
    worker = support.make_maintenance()
    log = worker._runtime.reporter.log

    def sweep_at(seconds):
        monkeypatch.setattr(clock, "monotonic", lambda: seconds)
        log.reset_mock()
        worker.run_batch(SWEEP)
        lines = [(level, line % tuple(values)) for (level, line, *values), _ in log.call_args_list]
        return [level for level, line in lines if line.startswith("action=several_writers ")]

    return sweep_at


def test_a_worker_logs_a_multi_primary_group_at_its_start_and_every_few_minutes(cluster_node, sweep_at):
    cluster_node.update(GROUP)

    assert [sweep_at(each) for each in (0, 4, 176, 180)] == [[logging.ERROR], [], [], [logging.ERROR]]


def test_galera_worker_warns_of_other_nodes_commits_since_its_last_check(cluster_node, sweep_at):
    cluster_node.galera()
    assert sweep_at(0) == []
    cluster_node["wsrep_last_committed"] += 10
    assert [sweep_at(4), sweep_at(184)] == [[logging.WARNING], []]
    cluster_node["wsrep_last_committed"] += 10
    assert [sweep_at(188), sweep_at(364)] == [[], [logging.WARNING]]


def test_cluster_check_ignores_permission_errors_but_raises_on_a_lost_connection(cluster_node, sweep_at):
    cluster_node["error"] = OperationalError(1142, "denied")
    assert sweep_at(0) == []

    cluster_node["error"] = OperationalError(2013, "lost")
    with pytest.raises(OperationalError):
        sweep_at(180)
