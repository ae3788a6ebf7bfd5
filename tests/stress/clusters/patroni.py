"""Three machines, each with PostgreSQL under Patroni and a member of etcd."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import psycopg

from tests.stress.clusters.cluster import NODES, Cluster
from tests.stress.clusters.machines import find_program
from tests.support.ports import free_port

#: What `docs/databases.md` shows.
FAILOVER = {"synchronous_mode": True, "ttl": 20, "loop_wait": 2, "retry_timeout": 8}
OPTIONS = {"target_session_attrs": "read-write", "connect_timeout": 5}


class Patroni(Cluster):
    """Clients name all three hosts, and libpq finds the one that takes writes."""

    database = "postgres"

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, unprivileged=True)
        self._patroni, self._etcd = find_program("patroni", "patroni"), find_program("etcd", "etcd-server")
        folders = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
        self._bin = Path(find_program("initdb", "postgresql", *folders)).parent
        self._api, self._clients, self._peers = (
            [f"127.0.0.1:{free_port()}" for _ in NODES] for _ in range(3)
        )

    def start(self) -> None:
        for node in NODES:
            self._boot(node)
        self._wait_for_standbys()
        self.execute("CREATE DATABASE ledger")

    def bring_back(self, node: int) -> None:
        self._boot(node)
        self._wait_for_standbys()

    def writer(self) -> int | None:
        try:
            return self.ports.index(self.execute("SELECT inet_server_port()")[0][0])
        except psycopg.OperationalError:
            return None

    def settings(self) -> dict[str, Any]:
        return {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": "ledger",
            "USER": "postgres",
            "HOST": ",".join("127.0.0.1" for _ in NODES),
            "PORT": ",".join(map(str, self.ports)),
            "OPTIONS": OPTIONS,
        }

    def url(self, node: int) -> str:
        return f"postgres://postgres@127.0.0.1:{self.ports[node]}/ledger"

    def execute(self, sql: str) -> list[tuple[Any, ...]]:
        where = {name.lower(): self.settings()[name] for name in ("USER", "HOST", "PORT")}
        with psycopg.connect(autocommit=True, **where, **OPTIONS) as connection:
            cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else []

    def _wait_for_standbys(self) -> None:
        sql = "SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming' ORDER BY 1"
        self.machines[0].wait_until(
            lambda: self.writer() is not None and self.execute(sql) == [("async",), ("sync",)]
        )

    def _boot(self, node: int) -> None:
        machine, clients, peers = self.machines[node], self._clients[node], self._peers[node]
        members = ",".join(f"node{each}=http://{self._peers[each]}" for each in NODES)
        machine.start(
            *(self._etcd, f"--name=node{node}", "--data-dir=etcd", f"--initial-cluster={members}"),
            *(f"--listen-client-urls=http://{clients}", f"--advertise-client-urls=http://{clients}"),
            *(f"--listen-peer-urls=http://{peers}", f"--initial-advertise-peer-urls=http://{peers}"),
            # With the defaults, a busy machine makes the members elect a new leader.
            *("--heartbeat-interval=500", "--election-timeout=5000"),
        )
        machine.start(self._patroni, machine.write("patroni.yml", json.dumps(self._configuration(node))))

    def _configuration(self, node: int) -> dict[str, Any]:
        address = f"127.0.0.1:{self.ports[node]}"
        # Only processes are killed, so nothing needs to be on the disk.
        parameters = {"fsync": "off", "unix_socket_directories": "", "max_connections": 200}
        return {
            "scope": "backwave",
            "name": f"node{node}",
            "restapi": {"listen": self._api[node], "connect_address": self._api[node]},
            "etcd3": {"hosts": self._clients},
            "bootstrap": {
                "dcs": {**FAILOVER, "postgresql": {"use_pg_rewind": True, "parameters": parameters}},
                "initdb": [{"encoding": "UTF8"}, {"locale": "C"}, {"auth": "trust"}, "no-sync"],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self.machines[node].data),
                "bin_dir": str(self._bin),
                "basebackup": {"checkpoint": "fast"},
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator", "password": "replicator"},
                },
            },
            "watchdog": {"mode": "off"},
        }
