"""Work goes on when packets are lost. Pytest collects this file only where it is named: `make test-network`.

Left to itself, TCP would wait for a quarter of an hour or for two hours, so the usual deadline tells enough.
"""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest

from django_backwave.worker.database.keepalives import DEAD_PEER_SECONDS
from tests.stress.clusters.machines import guarded_folder
from tests.stress.network import servers
from tests.stress.network.hosts import Host
from tests.support.processes import Process, wait_until

DJANGO = [sys.executable, "-m", "django"]
PIECES, SLOTS = 100, 3


class MultiHostProject:
    """The project on a server, with a host for each worker."""

    def __init__(self, server, stack):
        self.server, self._stack, self._hosts = server, stack, 1
        self._environment = os.environ | {
            "DJANGO_SETTINGS_MODULE": "tests.stress.network.settings",
            "NETWORK_DATABASE": json.dumps(server.settings),
        }
        self._web = self._host()
        self._manage("migrate", "--run-syncdb")
        self.run(f"Stock.objects.create(item='tea', pieces={PIECES})")

    def run(self, code):
        self._manage("shell", "-c", f"from tests.stress.network.jobs import *\n{code}")

    def worker(self, *options):
        """Start a worker on a new host, and return both."""
        host = self._host()
        with host.inside():
            command = [*DJANGO, "backwave_worker", f"--concurrency={SLOTS}", *options]
            process = Process(command, self._environment)
        self._stack.callback(process.end)
        process.wait_for("action=worker_started")
        return host, process

    def pieces(self):
        return self.server.column("SELECT pieces FROM network_stock")[0]

    @contextmanager
    def stock_locked(self):
        with self.server.cursor() as cursor:
            cursor.execute("BEGIN")
            cursor.execute("SELECT * FROM network_stock FOR UPDATE")
            yield
            cursor.execute("ROLLBACK")

    def wait_for_an_update(self):
        def running():
            return self.server.column(self.server.statements)

        wait_until(lambda: any(sql.startswith("UPDATE") and "network_stock" in sql for sql in running()))

    def _host(self):
        self._hosts += 1
        host = self._stack.enter_context(Host(f"192.0.2.{self._hosts}"))
        host.wire(self.server.host)
        return host

    def _manage(self, *arguments):
        with self._web.inside():
            done = subprocess.run(
                [*DJANGO, *arguments], env=self._environment, capture_output=True, text=True
            )
        assert done.returncode == 0, done.stderr


@pytest.fixture(params=[servers.postgres, servers.mariadb])
def shop(request):
    with (
        guarded_folder() as folder,
        Host() as host,
        request.param(host, folder) as server,
        ExitStack() as stack,
    ):
        yield MultiHostProject(server, stack)


def wait_for_successes(worker, count):
    began = time.monotonic()
    wait_until(lambda: len(worker.lines_with("outcome=succeeded")) == count, what=worker)
    print(f"work went on within {time.monotonic() - began:.0f} s ", end="")


def wait_for_blocked_handler_port(worker):
    return int(worker.wait_for("at the gate").split()[-1])


def logged_outcomes(worker):
    """A handler's error must end its attempt. A lapsed lease would leave it waiting, and its slot taken."""
    return [line.partition("outcome=")[2].split()[0] for line in worker.lines_with("action=attempt_ended")]


def test_other_worker_finishes_all_jobs_after_a_host_vanishes_holding_a_lock(shop):
    """Its transaction has the item's row, and there are enough sales to fill the other worker's slots."""
    host, lost = shop.worker("--lease=10")
    with shop.stock_locked():
        shop.run("take_from_stock.enqueue('tea', 1)")
        shop.wait_for_an_update()
        _, healthy = shop.worker("--lease=10")
        host.lose_all(shop.server.host)
        lost.send(signal.SIGSTOP)  # if it were killed, the other worker would see that, and take over
    shop.run(f"for _ in range({SLOTS}): take_from_stock.enqueue('tea', 1)\nsend_mail.enqueue()")

    wait_for_successes(healthy, 1 + SLOTS + 1)

    assert shop.pieces() == PIECES - 1 - SLOTS


def test_job_is_retried_if_its_connection_dies_before_a_query(shop, tmp_path):
    host, worker = shop.worker()
    shop.run(f"empty_stock.enqueue('{tmp_path}/gate')")
    host.lose_connection(shop.server.host, wait_for_blocked_handler_port(worker))
    (tmp_path / "gate").touch()

    wait_for_successes(worker, 1)

    assert (logged_outcomes(worker), shop.pieces()) == (["failed", "succeeded"], 0)


def test_job_is_retried_if_its_connection_dies_after_the_query_was_acknowledged(shop, tmp_path):
    """Nothing is sent again, so only keepalives can find out."""
    host, worker = shop.worker()
    with shop.stock_locked():
        shop.run(f"empty_stock.enqueue('{tmp_path}')")
        port = wait_for_blocked_handler_port(worker)
        shop.wait_for_an_update()
        wait_until(lambda: host.is_acknowledged(port))
        host.lose_connection(shop.server.host, port)

    wait_for_successes(worker, 1)

    assert (logged_outcomes(worker), shop.pieces()) == (["failed", "succeeded"], 0)


def test_atomic_job_is_applied_once_if_its_connection_dies_mid_transaction(shop, tmp_path):
    """No lease lapses, and the server never learns of it. Yet the next attempt needs the same row."""
    host, worker = shop.worker()
    shop.run(f"take_slowly.enqueue('{tmp_path}/gate')")
    host.lose_connection(shop.server.host, wait_for_blocked_handler_port(worker))
    (tmp_path / "gate").touch()

    wait_for_successes(worker, 1)

    assert shop.pieces() == PIECES - 1


@pytest.mark.parametrize("shop", [servers.postgres], indirect=True)
def test_bulk_write_survives_a_lock_wait_longer_than_the_dead_peer_timeout(shop):
    """PostgreSQL stops reading meanwhile."""
    _, worker = shop.worker()
    with shop.server.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("INSERT INTO network_stock (item, pieces) VALUES ('coffee', 0)")
        shop.run("import_stock.enqueue()")
        waits = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query LIKE 'COPY%'"
        wait_until(lambda: shop.server.column(waits))
        time.sleep(2 * DEAD_PEER_SECONDS)
        cursor.execute("ROLLBACK")

    wait_until(lambda: logged_outcomes(worker), what=worker)

    assert logged_outcomes(worker) == ["succeeded"]


def test_backlog_that_uses_up_the_workers_ports_only_slows_it(shop):
    """Linux blocks the port of a closed connection for a minute."""
    host, worker = shop.worker()
    host.limit_ports(150)
    shop.run("for _ in range(250): take_one_and_close.enqueue()")

    wait_until(lambda: len(logged_outcomes(worker)) == 250, what=worker, deadline=300)

    assert (logged_outcomes(worker), shop.pieces()) == (["succeeded"] * 250, PIECES - 250)
