"""Jobs with steps for a run, and the senders of their events. `step_oracles.py` watches them.

An attempt goes through the real `StepDispatcher`, and each step that is not replayed is one store call.
Its handler catches every StepFailed, and goes on.
"""

from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

from django.db import connections, transaction

from django_backwave.client.notes import AttemptAnnotations
from django_backwave.core.outcome import (
    BUSY_CAUSE,
    NO_CONNECTION_CAUSE,
    ErrorInfo,
    Failed,
    Released,
    Succeeded,
)
from django_backwave.core.protocol import FailuresRecounted, StopReason
from django_backwave.exceptions import InvalidStep, StepFailed, Stopped, Suspended
from django_backwave.features.steps import marks as step_marks
from django_backwave.features.steps.step_dispatcher import StepDispatcher
from django_backwave.features.steps.store import events
from django_backwave.models import Job, Mark
from django_backwave.store.postgres import plan_cache
from django_backwave.store.settle import atomic
from django_backwave.worker.database import outages
from django_backwave.worker.running.state import AttemptState, SharedAttemptSettings
from tests.app.models import Entry
from tests.stress.simulation.database import ALIAS, STEP_LINE
from tests.stress.simulation.workload import HORIZON

#: The words of events.
WORDS = ("paid", "approved")

#: Seconds of a wait that outlasts the run, so that only an event ends it.
FOR_EVER = 100_000.0

#: What the lines of handlers do, and how often, in runs without and with parts.
LINES_WITH_EVENTS = ("plain", "atomic", "sleep", *WORDS, "atomic", WORDS[0])
LINES_WITH_PARTS = ("atomic", "sleep", "parts", "parts")

TASK = SimpleNamespace(
    module_path="simulated",
    job_name="simulated",
    types=(),
    steps=("plain", "atomic", "sleep", "parts", *WORDS),
)


class HandlerInstruction(NamedTuple):
    """A line of a handler. ``word`` says what it does; ``seconds``: how long it works, or waits at most."""

    word: str
    name: str
    seconds: float


def with_steps(specs, streams):
    """Return the jobs of a run, most of which have steps now."""
    return [
        replace(spec, kind="steps") if streams.of("has-steps", spec.number).chance(0.7) else spec
        for spec in specs[:12]
    ]


def generate_handler_script(spec, world):
    """Return the lines of a job's handler."""
    draw, lines = world.streams.of("script", spec.number), []
    for number in range(draw.among(2, 5)):
        word = draw.pick(LINES_WITH_PARTS if world.plan.parts else LINES_WITH_EVENTS)
        if word in WORDS:
            seconds = FOR_EVER if draw.chance(0.5) else draw.between(0.5, 6.0)
        else:
            seconds = draw.between(0.5, 4.0) if word == "sleep" else draw.pick((0.01, 0.01, 0.3, 1.5))
        lines.append(HandlerInstruction(word, f"{word}:{number}", seconds))
    return lines


@contextmanager
def in_virtual_time():
    """Switch off what goes by the real clock, or by what a connection has done in an earlier run."""
    with (
        mock.patch.object(step_marks, "drop_if_dead"),
        mock.patch.object(outages, "record_handler_error"),
        mock.patch.object(atomic, "SET_TIMEOUTS_SQL", "SELECT 1"),
        mock.patch.object(plan_cache, "_may_prepare", return_value=False),
    ):
        yield


@contextmanager
def _isolate_on_commit_callbacks():
    """Calls share connections, and the callbacks of one that has died must not run in the next."""
    try:
        yield
    finally:
        connections[ALIAS].run_on_commit.clear()


class StepError(Exception):
    """What the function of a step raises."""


class Handler:
    """One attempt of a job with steps, and what `StepDispatcher` needs of an `Execution`."""

    using, is_committed, has_recorded_step, shared_permit = ALIAS, False, False, None

    def __init__(self, process, execution, *, call, end, stopped):
        """``call`` makes a store call, ``end`` takes the outcome, ``stopped`` returns that of a stop."""
        self.process, self.execution, self.world = process, execution, process.world
        self.host, self.switch, self.annotations = (
            SharedAttemptSettings(process.name, ALIAS),
            execution.switch,
            AttemptAnnotations(),
        )
        self._call, self._end, self._stopped = call, end, stopped
        self._oracles = self.world.step_oracles
        self._lines = generate_handler_script(execution.spec, self.world)
        self._steps = StepDispatcher(self, TASK)
        self._steps._functions._outcome_of_error = _failed_outcome
        self._reason, self._advanced = None, False
        self.line = None
        self.began, self.saw = 0, {}  # when its latest call began, and the events of that moment
        self.asked_fence = 0

    @property
    def job(self):
        return self.execution.job

    @property
    def mark_writer(self):
        """It has no second connection, so a write that fails ends the attempt."""
        return SimpleNamespace(write=lambda write: write(using=ALIAS))

    def set_failure_counts(self, failures, max_attempts):
        process = self.process
        self.execution.job = self.job._replace(failures=failures)
        counts = self.job.key, failures, max_attempts
        self.world.at(0.0, lambda: process.feed(FailuresRecounted(process.now(), *counts)), process)

    def before_step_is_recorded(self): ...

    def stop_if_requested(self):
        self._advanced = True
        if self._reason is not None:
            raise Stopped(self._reason)

    raise_if_given_up = AttemptState.raise_if_given_up

    def now(self):
        return self.world.clock.instant

    def start(self):
        """Read the marks of earlier attempts, and run the handler."""

        def loaded(_):
            if self._steps.is_loaded:
                self._next()
            else:
                self._end(Released(1.0, NO_CONNECTION_CAUSE))

        self._call("steps", lambda _: self._steps.load(), loaded)

    def _next(self):
        if not self._lines:
            self._end(Succeeded(f'"{self.job.attempt}"'))
            return
        # Asked before the time passes: a lease that is lost meanwhile is for the fence to find.
        self._reason, self.switch.shutting_down = self.switch.reason, self.process.told_to_stop
        if self._reason is StopReason.LEASE_LOST:
            self.world.oracles.leases.handler_saw_loss(self.job.key, self.process.name)
        is_one_step = self.world.database.name == "sqlite"  # no time passes within a call there
        wait = self._takes(self._lines[0]) if is_one_step else 0.0
        self.world.at(wait, partial(self._call, "step", self._work, self._worked), self.process)

    def _place(self, line):
        return (self.execution.spec.number, self.job.attempt, line.name)

    def _takes(self, line):
        slow = self.world.faults.happens("slow", *self._place(line))
        seconds = line.seconds if line.word in ("plain", "atomic") else 0.0
        return seconds + (0.0 if slow is None else slow.between(2.0, 9.0))

    def _work(self, call):
        """Replay what is done, and go one step further."""
        self._oracles.handlers[call] = self
        self.began, self.saw, self._advanced = self.world.clock.micros, self._oracles.events, False
        in_turn = connections[ALIAS].execute_wrapper(partial(self._in_turn, call))
        with _isolate_on_commit_callbacks(), in_turn, suppress(Suspended):
            while self._lines and not self._advanced:
                self.line = self._lines.pop(0)
                try:
                    self._oracles.returned(self, self._reach(self.line, call))
                except StepFailed:
                    self._oracles.returned(self, StepFailed)
        ending = self._steps.ending
        if (
            ending is not None
            and isinstance(ending.error, InvalidStep)
            and "waits for this job" in str(ending.error)
        ):
            self.world.saw("circular wait refused")
            self._steps.ending = ending._replace(outcome=_failed_outcome(StepError("give-up")))
        elif ending is not None and ending.outcome is None and not isinstance(ending.error, Stopped):
            raise ending.error  # the oracle `error` asks whether a fault of ours has caused it

    def _reach(self, line, call):
        if line.word == "sleep":
            return self._steps.sleep(line.name, line.seconds)
        if line.word in WORDS:
            return self._steps.receive([line.name], line.seconds)[1]
        if line.word == "parts":
            return self._wait_for_parts(line, call)
        # The store call is another in each attempt, and the arguments of a step must stay the same.
        return self._steps.step(
            line.name, lambda: self._function(line, call), (), {}, atomic=line.word == "atomic"
        )

    def _wait_for_parts(self, line, call):
        job, parts = self.job.job_id.hex, self.world.parts

        def enqueue_parts():
            ids = parts.enqueue(call, job, line.name)
            self._function(line, call)
            return ids

        results = self._steps.wait_for(line.name, enqueue_parts, (), {}, parts.policy(job, line.name))
        parts.returned(job, line.name, results._states)

    def _function(self, line, call):
        self._oracles.runs(self)
        if line.word == "atomic":
            key = f"{STEP_LINE}{self.job.job_id.hex}/{line.name}/{self.job.attempt}"
            Entry.objects.using(ALIAS).create(key=key, value="")
        call.sleep(self._takes(line))
        for fault in ("give-up", "fail"):
            if self.world.faults.happens(fault, *self._place(line)) is not None:
                raise StepError(fault)
        return self.job.attempt

    def _in_turn(self, call, run, sql, *others):
        """Note when the fence is asked, and let the scheduler say when a statement by itself commits.

        One that has waited for a lock would else commit while the oracles look at the commit of its holder.
        """
        connection = connections[ALIAS]
        is_mark = f"INTO {Mark._meta.db_table}" in sql
        is_fenced = is_mark or f'UPDATE "{Job._meta.db_table}"' in sql
        if is_mark or (is_fenced and not connection.in_atomic_block):
            self.asked_fence = self.world.clock.micros
        if not is_fenced or connection.in_atomic_block or connection.vendor == "sqlite":
            return run(sql, *others)
        with connection.connection.transaction():
            result = run(sql, *others)
            call.sleep(0.0)
        return result

    def _worked(self, ended):
        ending = self._steps.ending
        if isinstance(ended.error, atomic.DatabaseBusy):
            self._end(Released(1.0, BUSY_CAUSE))
        elif ended.error is not None:
            self._end(_failed_outcome(ended.error))
        elif ending is None:
            self._next()
        elif ending.outcome is not None:
            self._end(ending.outcome)
        else:
            if self._reason is None:
                self.world.saw(f"step refused by the fence: {self.line.word}")
            self._end(self._stopped())


def _failed_outcome(error):
    info = ErrorInfo(class_path="builtins.RuntimeError", message=str(error), traceback="")
    return Failed(info, final=str(error) == "give-up")


def schedule_senders(world, person):
    """Put senders into the calendar: none for some waits, and two for others. ``person`` makes one."""
    for spec in world.specs:
        for line in generate_handler_script(spec, world) if spec.kind == "steps" else ():
            draw = world.streams.of("senders", spec.number, line.name)
            for number in range(draw.pick((0, 1, 1, 2, 2)) if line.word in WORDS else 0):
                sender = person(f"sender{spec.number}-{line.name}-{number}")
                when = min(HORIZON, spec.at + draw.between(0.0, draw.pick((1.0, 5.0, 15.0))))
                world.at(when, partial(_send_event, world, sender, spec, line.word, dies=draw.chance(0.4)))


def _send_event(world, sender, spec, word, *, dies):
    """Send an event whose value is its sender's name."""
    regret = world.faults.happens("rollback", sender.name)

    def work(call):
        with _isolate_on_commit_callbacks(), transaction.atomic(using=ALIAS):
            if not Job.objects.using(ALIAS).filter(pk=spec.job.id).exists():
                return False
            events.send(spec.job.id, word, f'"{sender.name}"', using=ALIAS)
            call.sleep(call.pace.pick((0.0, 0.0, 2.0)))
            if regret is not None:
                world.saw("event rolled back")
                transaction.set_rollback(True, using=ALIAS)
                return False
            world.step_oracles.may_commit.add(sender.name)
            if dies:  # just after its commit, so that it wakes nobody
                connections[ALIAS].run_on_commit.clear()
        return True

    def done(ended):
        if ended.value:
            world.step_oracles.accepted(sender.name)
            if not dies:
                sender.woken(None)

    sender.call("send", work, done)
