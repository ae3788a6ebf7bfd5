"""A client: enqueues inside transactions, of which a third roll back, and keeps a journal of it.

    python -m tests.stress.chaos.client JOURNAL SEED

It also sends the events for which its jobs with steps wait, in later transactions.
What it intends it writes down before the end of the transaction, and what came of it afterwards. It ends
once there is a file `stop` beside the journal.
"""

from __future__ import annotations

import os
import random
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

import django

#: Seconds between two transactions, on average.
PAUSE = 0.1


class RolledBack(Exception):
    """Ends a transaction that shall not be."""


class Client:
    """Works through transactions drawn from a seed."""

    def __init__(self, journal: Path, seed: str) -> None:
        self._journal = journal
        self._draw = random.Random(seed)
        self._number = 0
        self._waiting: list[str] = []  # the jobs to which it has yet to send an event, some of them twice

    def run(self) -> None:
        """Enqueue until told to stop."""
        stop = self._journal.with_name("stop")
        while not stop.exists():
            commit = self._draw.random() < 2 / 3
            batches = [self._drawn() for _ in range(self._draw.randint(1, 3))]
            # Seldom enough for events to come before, during and after the start of a wait.
            to = [job_id for job_id in self._waiting if self._draw.random() < 0.05]
            if self.transact(batches, to, commit=commit) != "rolled back":
                for job_id in to:
                    self._waiting.remove(job_id)
            threading.Event().wait(self._draw.expovariate(1 / PAUSE))

    def transact(self, batches: list[Any], to: list[str], *, commit: bool) -> str:
        """Enqueue batches, and send an event to some jobs, in one transaction; return what is known of it."""
        from tests.stress.chaos import journals

        self._number += 1
        outcome = self._transaction(batches, to, commit=commit)
        journals.append(self._journal, end=self._number, outcome=outcome)
        return outcome

    def _transaction(self, batches: list[Any], to: list[str], *, commit: bool) -> str:
        from django.db import Error, connection, transaction

        from tests.stress.chaos import journals

        asked = False
        try:
            with transaction.atomic():
                jobs = [job for batch in batches for job in self._enqueue(*batch)]
                events = [self._send(job_id, place) for place, job_id in enumerate(to)]
                journals.append(self._journal, begin=self._number, commit=commit, jobs=jobs, events=events)
                asked = commit
                if not commit:
                    raise RolledBack
        except RolledBack:
            return "rolled back"
        except Error:
            # The connection died. If that was in COMMIT, nobody can say what became of the transaction.
            with suppress(Error):
                connection.close()
            return "unknown" if asked else "rolled back"
        for job in jobs:
            if job["kind"] == "flow":
                self._waiting += [job["id"]] * self._draw.randint(1, 2)
        return "committed"

    def _send(self, job_id: str, place: int) -> dict[str, str]:
        """Send an event with a value that no other has, and return what the journal says of it."""
        from django_backwave import send_event

        value = f"{self._journal.stem}/{self._number}/{place}"
        send_event(job_id, "go", value)
        return {"job": job_id, "value": value}

    def _drawn(self) -> tuple[str, int, dict[str, Any]]:
        """Draw a kind of job, how many, and options."""
        from tests.stress.chaos.handlers import WEIGHTS

        [kind] = self._draw.choices(list(WEIGHTS), weights=list(WEIGHTS.values()))
        many = self._draw.randint(2, 8) if kind == "quick" and self._draw.random() < 0.4 else 1
        options: dict[str, Any] = {"priority": self._draw.choice([0, 0, 0, 10])}
        if self._draw.random() < 0.1:
            options["run_after"] = self._draw.uniform(0.2, 3.0)
        elif self._draw.random() < 0.05 and kind != "flow":  # a job with steps can't expire
            options["expires"] = self._draw.uniform(1.0, 3.0)
        return kind, many, options

    def _enqueue(self, kind: str, many: int, options: dict[str, Any]) -> list[dict[str, Any]]:
        """Enqueue jobs of a kind, and return what the journal says of each."""
        from datetime import timedelta

        from django.utils import timezone

        from django_backwave import enqueue_many
        from tests.stress.chaos.handlers import ARGUMENTS, TASKS

        expires = "expires" in options
        if "run_after" in options:
            options["run_after"] = timezone.now() + timedelta(seconds=options["run_after"])
        task = TASKS[kind].using(**options)
        calls = [(ARGUMENTS[kind](self._draw), {}) for _ in range(many)]
        results = enqueue_many(task, calls) if many > 1 else [task.enqueue(*calls[0][0])]
        return [{"id": result.id, "kind": kind, "expires": expires} for result in results]


if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.stress.chaos.settings")
    django.setup()
    Client(Path(sys.argv[1]), sys.argv[2]).run()
