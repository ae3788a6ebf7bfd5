"""What must hold of steps and events (G19). These oracles read the tables, and share no code with the store.

mark        only the attempt with the live lease writes a mark, or gives its job all tries again
done        a mark that is done never changes, its step never runs again, and the handler gets what it says
step-write  an atomic step's write commits with its mark, and so once
event       a committed event is received once, oldest first, or is still there; no other event is
asleep      no job stays asleep that has the event for which it waits
early       no sleep ends early, and no receive times out early
"""

import json
from datetime import UTC
from typing import NamedTuple

from django_backwave.exceptions import StepFailed
from django_backwave.models import Event, Job, Mark
from tests.app.models import Entry
from tests.stress.simulation.clock import SECOND, micros_of
from tests.stress.simulation.database import STEP_LINE
from tests.stress.simulation.graph import READY, RUNNING
from tests.stress.simulation.steps import FOR_EVER

_MARKS = f"""
    SELECT job_id, name, kind, attempt, done_at, CAST(result AS text), error, until
      FROM "{Mark._meta.db_table}" """  # noqa: S608
_EVENTS = f'SELECT CAST(value AS text), id, job_id, name FROM "{Event._meta.db_table}"'  # noqa: S608
_LINES = f"""SELECT "key" FROM "{Entry._meta.db_table}" WHERE "key" LIKE '{STEP_LINE}%'"""  # noqa: S608
_DUE = f'SELECT id, due_at FROM "{Job._meta.db_table}"'  # noqa: S608


class MarkRow(NamedTuple):
    kind: str
    attempt: int
    done_at: int | None
    result: object
    error: str | None
    until: int | None


class EventRow(NamedTuple):
    number: int
    job: str
    word: str


def _job_id_hex(job_id):
    return str(job_id).replace("-", "")


def _to_microseconds(instant):
    return instant and micros_of(instant if instant.tzinfo else instant.replace(tzinfo=UTC))


def _step_name_prefix(name):
    return name.split(":")[0]


class StepOracles:
    def __init__(self, world):
        self.world = world
        self.marks, self.lines = {}, set()  # by job and name; a line of the ledger has its attempt too
        self.events, self.committed = {}, {}  # by their values: those that are there, and when each came
        self.may_commit = set()
        self.handlers = {}  # by their calls
        self._ends = {}  # the earliest end of each wait
        self._failures = {}  # those of each attempt before its reset

    def _says(self, oracle, job, text):
        self.world.violates(oracle, f"job {self.world.by_id[job].number}: {text}")

    # What handlers and senders tell.

    def runs(self, handler):
        """An attempt that doesn't know of its lost lease may run what a later one has done."""
        job, name = handler.job.job_id.hex, handler.line.name
        mark = self.marks.get((job, name))
        if mark and mark.done_at is not None and mark.attempt <= handler.job.attempt:
            self._says("done", job, f"{name} is done, and runs again")

    def returned(self, handler, value):
        job, name = handler.job.job_id.hex, handler.line.name
        row, mark = self.world.oracles.dump.jobs.get(job), self.marks.get((job, name))
        if row is None or (row.state, row.attempt) != (RUNNING, handler.job.attempt):
            return  # it may have been pruned or requeued since the attempt read its marks
        if mark is None or mark.done_at is None or value != (StepFailed if mark.error else mark.result):
            self._says("done", job, f"{name} has given the handler {value}, and its mark is {mark}")

    def accepted(self, value):
        if value not in self.committed:
            self.world.violates("event", f"the event of {value} was accepted, and has never been there")

    # After each commit.

    def look(self, call, old, new):
        if not self.world.plan.steps:
            return
        read = self.world.database.rows
        marks = {
            (_job_id_hex(job), name[1:]): MarkRow(
                kind,
                attempt,
                _to_microseconds(done_at),
                json.loads(result or "null"),
                error,
                _to_microseconds(until),
            )
            for job, name, kind, attempt, done_at, result, error, until in read(_MARKS)
        }
        events = {
            json.loads(value): EventRow(pk, _job_id_hex(job), word) for value, pk, job, word in read(_EVENTS)
        }
        lines = {tuple(key.removeprefix(STEP_LINE).split("/")) for (key,) in read(_LINES)}
        self._sent(events)
        written = {}
        for place in sorted(self.marks.keys() | marks.keys()):
            before, after = self.marks.get(place), marks.get(place)
            if before != after and place[0] in new.jobs and self._changed(call, place, before, after):
                self._fenced(call, place[0], old, f"the mark {place[1]}")
                written[place] = after
        for place, mark in written.items():
            self._timed(self.handlers.get(call), place, mark, events)
        done = {place: mark for place, mark in written.items() if mark.done_at is not None and not mark.error}
        self._ledger(done, lines)
        self._received(call, done, events, new)
        self.marks, self.events, self.lines = marks, events, lines
        self._reset(call, old, new)

    def _changed(self, call, place, before, after):
        """Look at a mark that has changed, and return whether that takes a lease."""
        job, name = place
        self.world.note(f"{call.owner.name} {call.kind}: job {self.world.by_id[job].number} {name} {after}")
        if after is None:
            self._says("done", job, f"{call.kind} has deleted the mark {name}")
        elif before and before.done_at is not None:
            if call.kind == "requeue" and before.error and after.done_at is None:
                self.world.saw("failed step opened by a requeue")
            else:
                self._says("done", job, f"{call.kind} has changed {name} from {before} to {after}")
        elif call.kind in ("run-now", "reschedule") and after == before._replace(until=after.until):
            if after.kind != "sleep" and after.until < before.until:
                self._says("early", job, f"{call.kind} has shortened {name}")
            self.world.saw("wait moved by an operator")
            self._ends[place] = after.until
        else:
            return True
        return False

    def _fenced(self, call, job, old, what):
        handler, row = self.handlers.get(call), old.jobs[job]
        holder = handler and (handler.job.job_id.hex, RUNNING, handler.host.worker, handler.job.attempt)
        if holder != (job, row.state, row.worker, row.attempt) or row.lease <= handler.asked_fence:
            self._says("mark", job, f"{call.owner.name} {call.kind} has written {what} without a live lease")

    def _timed(self, handler, place, mark, events):
        (job, name), before = place, self.marks.get(place)
        if mark.done_at is not None:
            self.world.saw(f"step {'failed' if mark.error else 'done'}: {_step_name_prefix(name)}")
        if handler is None or mark.kind in ("step", "wait_for"):
            return
        if before is None or before.until is None:
            self._ends[place] = handler.began + int(handler.line.seconds * SECOND)
        if mark.done_at is None or not (mark.kind == "sleep" or mark.error):
            return
        if self.world.clock.micros < self._ends[place]:
            self._says("early", job, f"{name} has ended before {self._ends[place] / SECOND}")
        for value, event in events.items():
            if event[1:] == (job, _step_name_prefix(name)) and self.committed[value] < self._ends[place]:
                self._says("event", job, f"{name} has timed out, and the event of {value} came in time")

    def _ledger(self, done, lines):
        due = {
            (job, name, str(mark.attempt))
            for (job, name), mark in done.items()
            if _step_name_prefix(name) == "atomic"
        }
        for job, name, attempt in sorted(due ^ lines ^ self.lines):
            self._says("step-write", job, f"of {name} #{attempt}, only the write or the mark has committed")

    def _sent(self, events):
        for value in sorted(events.keys() - self.events.keys()):
            if value in self.committed or value not in self.may_commit:
                self._says("event", events[value].job, f"the event of {value} should not be there")
            self.committed[value] = self.world.clock.micros

    def _received(self, call, done, events, new):
        gone = {value: event for value, event in self.events.items() if value not in events}
        for (job, name), mark in done.items():
            if mark.kind != "receive":
                continue
            event = gone.pop(mark.result, None)
            if event is None or event[1:] != (job, _step_name_prefix(name)):
                self._says("event", job, f"{name} has received {mark.result}, and not taken it as its own")
                continue
            # An older one that has committed since the handler looked can't count.
            for value, other in self.handlers[call].saw.items():
                if value in events and other[1:] == event[1:] and other.number < event.number:
                    self._says("event", job, f"{name} has received {mark.result} before {value}")
        for value, event in sorted(gone.items()):
            if event.job in new.jobs:
                self._says("event", event.job, f"{call.kind} has deleted the event of {value}")

    def _reset(self, call, old, new):
        for job, row in new.jobs.items():
            was = old.jobs.get(job)
            if was and self.may_reset(call, row) and was.failures:
                self.world.saw("failures reset by a step")
                self._fenced(call, job, old, "the failures")
                self._failures[job, row.attempt] = was.failures

    # For the other oracles.

    def may_reset(self, call, row):
        """Whether a step may have given a job all its tries again. Its lease is checked here."""
        return call.kind == "step" and row.failures == 0

    def as_reported(self, call, old, new):
        """Return the rows before a settle, with the failures from which its reports count.

        A worker that has not heard of a reset, because the reply was lost or is late, counts on from before.
        """
        jobs = dict(old.jobs)
        for report in call.reports:
            job, attempt, failures = report.job.job_id.hex, report.job.attempt, report.job.failures
            before, after = old.jobs.get(job), new.jobs.get(job)
            ends = (
                before and after and (before.state, before.attempt) == (RUNNING, attempt) and before != after
            )
            if ends and self._failures.get((job, attempt)) == failures:
                self.world.saw("reset of failures taken back")
                jobs[job] = before._replace(failures=failures)
        return old._replace(jobs=jobs)

    def _asleep(self):
        """Return the jobs that only an event can wake, each with whether it has that event."""
        if not self.world.plan.steps:
            return {}
        jobs, far = self.world.oracles.dump.jobs, FOR_EVER * SECOND / 2
        late = {
            _job_id_hex(job)
            for job, due_at in self.world.database.rows(_DUE)
            if (_to_microseconds(due_at) or 0) > far
        }
        there = {event[1:] for event in self.events.values()}
        return {
            job: (job, _step_name_prefix(name)) in there
            for (job, name), mark in self.marks.items()
            if job in late and jobs[job].state == READY and mark.kind == "receive" and mark.done_at is None
        }

    def waiting(self):
        """Return the jobs that rightly wait for an event."""
        return {job for job, has_event in self._asleep().items() if not has_event}

    def finish(self, *, live):
        for job, has_event in sorted(self._asleep().items()):
            if has_event and live:
                self._says("asleep", job, "it has its event, and nobody wakes it")
