"""Three MySQL nodes with Group Replication."""

from __future__ import annotations

import getpass
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.stress.clusters.cluster import NODES
from tests.stress.clusters.haproxy_cluster import HAProxyCluster, execute, query_value
from tests.stress.clusters.machines import find_program

# The communication stack MYSQL talks over the SQL port, which is bound to loopback.
# With several writers, each numbers its rows in steps of 7 from its server id. If two ids differed by a
# multiple of 7, rows that are inserted at the same time would collide, and the group would refuse the commit.
CONFIGURATION = """[mysqld]
user={user}
datadir={folder}/data
socket={folder}/socket
bind-address=127.0.0.1
report_host=127.0.0.1
port={port}
mysqlx=OFF
server_id={number}
gtid_mode=ON
enforce_gtid_consistency=ON
innodb_flush_log_at_trx_commit=2
sync_binlog=0
plugin_load_add=group_replication.so
group_replication_group_name=aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa
group_replication_start_on_boot=OFF
group_replication_communication_stack=MYSQL
group_replication_local_address=127.0.0.1:{port}
group_replication_group_seeds={members}
group_replication_recovery_get_public_key=ON
group_replication_message_cache_size=128M
"""
RECOVERY = (
    "SET sql_log_bin = 0",
    "CREATE USER recovery IDENTIFIED BY 'recovery'",
    "GRANT REPLICATION SLAVE, CONNECTION_ADMIN, BACKUP_ADMIN, GROUP_REPLICATION_STREAM ON *.* TO recovery",
    "CHANGE REPLICATION SOURCE TO SOURCE_USER='recovery', SOURCE_PASSWORD='recovery' "
    "FOR CHANNEL 'group_replication_recovery'",
)


class GroupReplication(HAProxyCluster):
    """A group in single-primary mode."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._server = find_program("mysqld", "conda-forge's mysql-server", Path(sys.prefix, "mysql", "bin"))
        members = ",".join(f"127.0.0.1:{port}" for port in self.ports)
        for node, port, machine in zip(NODES, self.ports, self.machines, strict=True):
            text = CONFIGURATION.format(
                user=getpass.getuser(), folder=machine.folder, port=port, number=node + 1, members=members
            )
            machine.write("my.cnf", text)

    @contextmanager
    def several_writers(self) -> Iterator[None]:
        port = self.ports[self.writer()]
        execute(port, "SELECT group_replication_switch_to_multi_primary_mode()")
        try:
            yield
        finally:
            execute(port, "SELECT group_replication_switch_to_single_primary_mode(@@server_uuid)")

    def _start_nodes(self) -> None:
        first, *others = self.machines
        first.run(self._server, "--no-defaults", "--initialize-insecure", f"--datadir={first.data}")
        (first.data / "auto.cnf").unlink()  # each node makes its own id
        for machine in others:
            shutil.copytree(first.data, machine.data)
        for node in NODES:
            self._boot(node)
            execute(self.ports[node], *RECOVERY)
        execute(self.ports[0], "SET GLOBAL group_replication_bootstrap_group = ON")
        self._join(0)
        execute(self.ports[0], "SET GLOBAL group_replication_bootstrap_group = OFF")
        self._join(1)
        self._join(2)

    def _rejoin(self, node: int) -> None:
        (self.machines[node].folder / "socket.lock").unlink()
        # Until it has joined, the proxy must not take it for a writer.
        self._boot(node, "--super-read-only=ON")
        self._join(node)

    def _boot(self, node: int, *options: str) -> None:
        self.machines[node].start(self._server, "--defaults-file=my.cnf", *options)
        self.machines[node].wait_until(lambda: query_value(self.ports[node], "SELECT 1"))

    def _join(self, node: int) -> None:
        execute(self.ports[node], "START GROUP_REPLICATION")
        members = "performance_schema.replication_group_members"
        sql = f"SELECT member_state FROM {members} WHERE member_id = @@server_uuid"  # noqa: S608
        self.machines[node].wait_until(lambda: query_value(self.ports[node], sql) == "ONLINE")
