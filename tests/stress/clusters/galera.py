"""Three MariaDB nodes with Galera."""

from __future__ import annotations

import re
import signal
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from tests.stress.clusters.cluster import NODES
from tests.stress.clusters.haproxy_cluster import HAProxyCluster, query_value
from tests.stress.clusters.machines import find_program
from tests.support.ports import free_port

CONFIGURATION = """[mariadbd]
datadir={folder}/data
socket={folder}/socket
bind-address=127.0.0.1
port={port}
skip-name-resolve
character-set-server=utf8mb4
innodb_log_file_size=16M
innodb_flush_log_at_trx_commit=2
innodb_autoinc_lock_mode=2
binlog_format=ROW
wsrep_on=ON
wsrep_provider=/usr/lib/galera/libgalera_smm.so
wsrep_cluster_address=gcomm://{members}
wsrep_node_name=node{node}
wsrep_node_address={address}
wsrep_sst_receive_address=127.0.0.1:{copies}
wsrep_provider_options="gmcast.listen_addr=tcp://{address};ist.recv_addr=127.0.0.1:{changes};gcache.size=256M"
"""


class Galera(HAProxyCluster):
    """The nodes start from copies of one folder, so a node that joins gets only what it has missed."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, unprivileged=True)  # Galera's script for joining fails as root
        self._server = find_program("mariadbd", "mariadb-server and galera-4")
        members = [f"127.0.0.1:{free_port()}" for _ in NODES]
        for node, machine in enumerate(self.machines):
            ports = {"port": self.ports[node], "copies": free_port(), "changes": free_port()}
            names = {"node": node, "address": members[node], "members": ",".join(members)}
            text = CONFIGURATION.format(folder=machine.folder, **ports, **names)
            machine.write("my.cnf", text)

    def several_writers(self) -> AbstractContextManager[None]:
        return nullcontext()  # only the proxy keeps clients away from the other nodes

    def _start_nodes(self) -> None:
        first, *others = self.machines
        first.run(
            *(
                find_program("mariadb-install-db", "mariadb-server"),
                "--no-defaults",
                f"--datadir={first.data}",
            ),
            *("--innodb-log-file-size=16M", "--auth-root-authentication-method=normal", "--skip-test-db"),
        )
        self._boot(0, "--wsrep-new-cluster")
        first.end(signal.SIGTERM)
        for machine in others:
            machine.run("cp", "-a", first.data, machine.data)
        self._boot(0, "--wsrep-new-cluster")
        self._boot(1)
        self._boot(2)

    def _rejoin(self, node: int) -> None:
        # After a crash the position is in InnoDB, and not in grastate.dat.
        said = self.machines[node].run(self._server, "--defaults-file=my.cnf", "--wsrep-recover")
        [position] = re.findall(r"Recovered position: (\S+)", said)
        self._boot(node, f"--wsrep-start-position={position}")

    def _boot(self, node: int, *options: str) -> None:
        self.machines[node].start(self._server, "--defaults-file=my.cnf", *options)
        sql = "SHOW STATUS LIKE 'wsrep_local_state_comment'"
        self.machines[node].wait_until(lambda: query_value(self.ports[node], sql) == "Synced")
