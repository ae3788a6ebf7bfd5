"""Hosts: network namespaces, with a wire from each to the database's.

They have no names and no wire to the real network, and they vanish with the last process that uses them.
Every `ip` and `nft` runs inside one of them.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from tests.stress.clusters.machines import find_program

#: The database's address, on every wire.
SERVER = "192.0.2.1"

# On the way in, because a sender's kernel would notice that its own packet was dropped.
RULE = "table ip faults {{ chain lost {{ type filter hook input priority 0; {match} drop; }}; }}"


@contextmanager
def _restore_network_namespace() -> Iterator[None]:
    home = _open_current_network_namespace()
    try:
        yield
    finally:
        os.setns(home, os.CLONE_NEWNET)
        os.close(home)


def _open_current_network_namespace() -> int:
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


class Host:
    """A new network namespace; use it as a context manager."""

    def __init__(self, address: str = SERVER) -> None:
        self.address = address
        with _restore_network_namespace():
            os.unshare(os.CLONE_NEWNET)
            self._namespace = _open_current_network_namespace()
        self._ip("link set lo up")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._namespace)

    @contextmanager
    def inside(self) -> Iterator[None]:
        """The processes and sockets that this thread makes meanwhile belong to this host for good."""
        with _restore_network_namespace():
            os.setns(self._namespace, os.CLONE_NEWNET)
            yield

    def wire(self, other: Host) -> None:
        """Connect two hosts."""
        there = f"/proc/{os.getpid()}/fd/{other._namespace}"
        self._ip(f"link add name to-{other.address} type veth peer name to-{self.address} netns {there}")
        for near, far in ((self, other), (other, self)):
            near._ip(f"address add {near.address} peer {far.address} dev to-{far.address}")
            near._ip(f"link set to-{far.address} up")

    def lose_all(self, other: Host) -> None:
        """Drop every packet between two hosts."""
        self._drop(f"ip saddr {other.address}")
        other._drop(f"ip saddr {self.address}")

    def lose_connection(self, other: Host, port: int) -> None:
        """Drop every packet of the connection from a port of this host to another host."""
        self._drop(f"tcp dport {port}")
        other._drop(f"ip saddr {self.address} tcp sport {port}")

    def limit_ports(self, count: int) -> None:
        """Leave this host only so many ports for its connects."""
        with self.inside():
            Path("/proc/sys/net/ipv4/ip_local_port_range").write_text(f"40000 {40000 + count - 1}")

    def is_acknowledged(self, port: int) -> bool:
        """Say whether all that was sent from a port has been acknowledged."""
        _, unacknowledged, *_ = self._run(
            find_program("ss", "iproute2"), "-Htn", "state", "established", f"sport = :{port}"
        ).split()
        return unacknowledged == "0"

    def _drop(self, match: str) -> None:
        self._run(find_program("nft", "nftables"), RULE.format(match=match))

    def _ip(self, words: str) -> None:
        self._run(find_program("ip", "iproute2"), *words.split())

    def _run(self, *command: str) -> str:
        with self.inside():
            done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{command} failed:\n{done.stderr}"
        return done.stdout
