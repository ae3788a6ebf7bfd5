"""What must hold on real clusters. Pytest collects this file only where it is named: `make clusters`."""

import os
import re
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack

import pytest

from tests.stress.clusters.cluster import NODES
from tests.stress.clusters.galera import Galera
from tests.stress.clusters.group_replication import GroupReplication
from tests.stress.clusters.machines import guarded_folder
from tests.stress.clusters.patroni import Patroni
from tests.stress.clusters.project import Project
from tests.stress.clusters.verdict import find_faults, longest_pause
from tests.support.databases import SERVER_URLS, parse_url
from tests.support.processes import wait_until

CLUSTERS = {"patroni": Patroni, "galera": Galera, "mysql": GroupReplication}
ORDERS, LONGEST_PAUSE = 300, 60

on_all = pytest.mark.parametrize("cluster", CLUSTERS, indirect=True)
where_all_nodes_can_write = pytest.mark.parametrize("cluster", ["galera", "mysql"], indirect=True)


@pytest.fixture
def cluster(request):
    with guarded_folder() as folder:
        made = CLUSTERS[request.param](folder)
        try:
            made.start()
            yield made
        finally:
            made.remove()


@pytest.fixture
def project(cluster, tmp_path):
    made = Project(tmp_path, default=cluster.settings())
    made.migrate()
    return made


@on_all
def test_conformance_suite_passes_on_the_cluster(cluster):
    server = {
        "BACKWAVE_TEST_DATABASE": cluster.database,
        SERVER_URLS[cluster.database]: cluster.url(cluster.writer()),
        "BACKWAVE_TEST_MYSQL_DRIVER": "pymysql",
    }
    command = [sys.executable, "-m", "pytest", "-q", "-n2", "-m", "", "--all-guarantees", "tests/conformance"]

    assert subprocess.call(command, env=os.environ | server) == 0


@on_all
def test_failover_of_the_writer_loses_no_work_and_recovers_in_time(cluster, project):
    """The writer is killed after half of the orders, and comes back before the last quarter."""
    with ExitStack() as stack:
        workers = [stack.enter_context(project.worker()) for _ in range(3)]
        customers = [stack.enter_context(project.customer(name, ORDERS // 3)) for name in "abc"]
        wait_until(lambda: len(project.notes("ordered")) >= ORDERS // 2, deadline=300)
        old = cluster.writer()
        cluster.kill(old)
        wait_until(lambda: len(project.notes("ordered")) >= ORDERS * 3 // 4, deadline=300)
        new = cluster.writer()
        cluster.bring_back(old)
        project.gate.touch()
        assert [customer.wait(300) for customer in customers] == [0, 0, 0]
        rows = project.call("orders.rows")

        assert old != new == cluster.writer()
        assert all(worker.running for worker in workers)
        assert not any(worker.lines_with("action=several_writers") for worker in workers)
        notes = project.notes()
        assert find_faults(notes, rows) == {}

    pause = longest_pause(notes, "part", "total", "tick")
    logged = Counter(re.findall(r"(?:WARNING|ERROR|CRITICAL) .*?action=(\w+)", "".join(map(str, workers))))
    print(f"\n{len(rows['orders'])} orders, longest pause {pause:.0f} s, logged {dict(logged)}")
    assert len(rows["orders"]) >= ORDERS
    assert project.notes("refused"), "no customer has met the failover"
    assert len(rows["keys"]) == ORDERS // 3
    assert len(rows["occurrences"]) > pause
    assert pause < LONGEST_PAUSE


@where_all_nodes_can_write
def test_one_writer_gets_no_warning(cluster, project):
    with project.worker() as worker, project.customer("a", 10**6):
        wait_until(lambda: project.notes("total"))

        told = [project.writers() for _ in range(20)]

        assert told == [["note" if isinstance(cluster, Galera) else "ok"]] * 20
        assert not worker.lines_with("action=several_writers")


@where_all_nodes_can_write
@pytest.mark.usefixtures("project")
def test_two_writer_nodes_are_reported_and_leave_no_child_job_stuck(cluster, tmp_path):
    first, second = (parse_url(cluster.url(node)) for node in NODES[:2])
    here, there = Project(tmp_path, default=first, second=second), Project(tmp_path, default=second)

    with cluster.several_writers():
        ended = here.call("races.run")
        print(f"\n{ended}")
        with there.customer("a", 10**6):
            wait_until(lambda: there.notes("ordered"))
            assert here.writers() == ["warning" if isinstance(cluster, Galera) else "error"]
            with here.worker() as worker:
                worker.wait_for("action=several_writers")

    assert ended["two_last_parents"] == {"freed by the sweep": 10}
    assert [race for race, counts in ended.items() if "silently wrong" in counts] == []
