"""What Galera and a MySQL group share: clients reach the writer through HAProxy."""

from __future__ import annotations

import socket
from abc import abstractmethod
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import pymysql

from tests.stress.clusters.cluster import NODES, Cluster
from tests.stress.clusters.machines import Machine, find_program
from tests.support.databases import parse_url
from tests.support.ports import free_port

#: What `docs/databases.md` shows, but for the addresses. A node without a quorum refuses to read a table.
HEALTH_CHECK_SCRIPT = """#!/bin/sh
[ "$(mariadb --defaults-file={login} -h "$HAPROXY_SERVER_ADDR" -P "$HAPROXY_SERVER_PORT" \\
    -Nse 'SELECT @@read_only FROM mysql.user LIMIT 1')" = 0 ]
"""
HAPROXY_CONFIGURATION = """global
    external-check
    insecure-fork-wanted
listen writer
    bind {address}
    timeout connect 10s
    timeout client 1h
    timeout server 1h
    timeout check 15s
    option external-check
    external-check path /usr/bin:/bin
    external-check command {check}
    stick-table type ip size 1
    stick on dst
    default-server check inter 3s fall 1 rise 1 on-marked-down shutdown-sessions
    server db1 {nodes[0]}
    server db2 {nodes[1]} backup
    server db3 {nodes[2]} backup
"""


def execute(port: int, *statements: str) -> list[tuple[Any, ...]]:
    """Run statements in one session, and return the rows of the last."""
    connection = pymysql.connect(host="127.0.0.1", port=port, user="root", autocommit=True, ssl_disabled=True)
    with connection, connection.cursor() as cursor:
        for sql in statements:
            cursor.execute(sql)
        return list(cursor.fetchall())


def query_value(port: int, sql: str) -> Any:
    """Return the last column of a query's first row, None if the server doesn't answer yet."""
    try:
        rows = execute(port, sql)
    except pymysql.OperationalError:
        return None
    return rows[0][-1] if rows else None


class HAProxyCluster(Cluster):
    """A cluster in which several nodes could take writes."""

    database = "mysql"

    def __init__(self, folder: Path, *, unprivileged: bool = False) -> None:
        super().__init__(folder, unprivileged=unprivileged)
        self._proxy, self._port = Machine(folder / "proxy"), free_port()
        self._haproxy = find_program("haproxy", "haproxy")
        find_program("mariadb", "mariadb-client", "/usr/bin", "/bin")

    @abstractmethod
    def several_writers(self) -> AbstractContextManager[None]:
        """Let every node take writes for a while."""

    @abstractmethod
    def _start_nodes(self) -> None:
        """Make the nodes, and wait until all have joined."""

    @abstractmethod
    def _rejoin(self, node: int) -> None:
        """Start a node that was killed, and wait until it has joined."""

    def start(self) -> None:
        self._start_nodes()
        login = self._proxy.write("login.cnf", "[client]\nuser=root\n")
        check = self._proxy.write("check", HEALTH_CHECK_SCRIPT.format(login=login))
        nodes = [f"127.0.0.1:{port}" for port in self.ports]
        text = HAPROXY_CONFIGURATION.format(address=f"127.0.0.1:{self._port}", check=check, nodes=nodes)
        text += f"global\n    stats socket {self._proxy.folder / 'stats'}\n"
        self._proxy.start(self._haproxy, "-db", "-f", self._proxy.write("haproxy.cfg", text))
        self._proxy.wait_until(lambda: self.writer() == NODES[0])
        self.execute("CREATE DATABASE ledger CHARACTER SET utf8mb4")

    def bring_back(self, node: int) -> None:
        self._rejoin(node)
        if query_value(self.ports[node], "SELECT @@read_only") == 0:
            self._proxy.wait_until(lambda: self._is_up(node))

    def writer(self) -> int | None:
        port = query_value(self._port, "SELECT @@port")
        return self.ports.index(port) if port else None

    def settings(self) -> dict[str, Any]:
        return parse_url(f"mysql://root@127.0.0.1:{self._port}/ledger?charset=utf8mb4")

    def url(self, node: int) -> str:
        return f"mysql://root@127.0.0.1:{self.ports[node]}/ledger?charset=utf8mb4"

    def execute(self, sql: str) -> list[tuple[Any, ...]]:
        return execute(self._port, sql)

    def remove(self) -> None:
        self._proxy.end()
        super().remove()

    def _is_up(self, node: int) -> bool:
        """Say whether the proxy holds a node to be fit."""
        with socket.socket(socket.AF_UNIX) as stats, stats.makefile() as lines:
            stats.connect(str(self._proxy.folder / "stats"))
            stats.sendall(b"show stat\n")
            return any(line.startswith(f"writer,db{node + 1},") and ",UP," in line for line in lines)
