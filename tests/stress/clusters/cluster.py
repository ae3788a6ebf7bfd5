"""What the trials need of a cluster."""

from __future__ import annotations

from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

from tests.stress.clusters.machines import Machine
from tests.support.ports import free_port

NODES = range(3)


class Cluster(ABC):
    """Three nodes with one writer, and an empty database `ledger`."""

    #: Its name in `tests/support/databases.py`.
    database: str

    def __init__(self, folder: Path, *, unprivileged: bool = False) -> None:
        self.machines = [Machine(folder / f"node{node}", unprivileged=unprivileged) for node in NODES]
        self.ports = [free_port() for _ in NODES]

    @abstractmethod
    def start(self) -> None:
        """Make the nodes, and wait until all have joined."""

    @abstractmethod
    def bring_back(self, node: int) -> None:
        """Start a node that was killed, and wait until it has joined and clients could reach it."""

    @abstractmethod
    def writer(self) -> int | None:
        """Return the node that a new client reaches, None if there is none."""

    @abstractmethod
    def settings(self) -> dict[str, Any]:
        """Return the entry for DATABASES that follows the writer."""

    @abstractmethod
    def url(self, node: int) -> str:
        """Return the URL of the database on one node."""

    @abstractmethod
    def execute(self, sql: str) -> list[tuple[Any, ...]]:
        """Run a statement on the writer, and return its rows."""

    def kill(self, node: int) -> None:
        """Kill everything on a node's machine."""
        self.machines[node].end()

    def remove(self) -> None:
        """Kill all machines."""
        for machine in self.machines:
            machine.end()
