"""The steps of one attempt: those with a mark are replayed, and the others run and get one (G19).

Only a result or StepFailed reaches the handler. Anything else that happens in a step ends the attempt, and
the handler is left by Suspended. Catching that changes nothing: no further step runs, and the attempt ends in
the same way.
"""

import asyncio
import hashlib
import inspect
import re
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, NoReturn

from asgiref.sync import async_to_sync, sync_to_async
from django.db import DatabaseError, InterfaceError

from django_backwave.base.durations import seconds_between
from django_backwave.client.jobs import BackWaveTask
from django_backwave.client.payload import check_step_name, encode_result, end_of_wait, shown
from django_backwave.compat import Task
from django_backwave.core.bounds import LONGEST, MARK_LENGTH, NAME_LENGTH
from django_backwave.core.jsontext import decode_json
from django_backwave.core.outcome import (
    HELD_BACK_CAUSE,
    Failed,
    Outcome,
    Released,
    Snoozed,
    Unroutable,
    cause_of,
    short_class,
)
from django_backwave.core.protocol import StopReason
from django_backwave.core.steps import MOST_BYTES, MOST_STEPS, PREFIX, Kind, Step, word_of
from django_backwave.exceptions import (
    InvalidOutput,
    InvalidStep,
    Retry,
    Snooze,
    StepFailed,
    StepTimeout,
    Stopped,
    Suspended,
)
from django_backwave.features.steps.caught import report_caught_step
from django_backwave.features.steps.marks import StepMarks
from django_backwave.features.steps.store import events
from django_backwave.logs import get_logger
from django_backwave.store.atomic import DatabaseBusy, LeaseGone
from django_backwave.store.database import clock
from django_backwave.store.database.errors import is_outage, one_line, reads_old_snapshot
from django_backwave.worker.database import outages, pools
from django_backwave.worker.running import outcomes
from django_backwave.worker.running.errors import alone
from django_backwave.worker.running.state import AttemptState

logger = get_logger("worker")

_NO_LOOP = re.compile("no (current|running) event loop")


class Ending(NamedTuple):
    """How a step has ended the attempt.

    Hooks see the ``error``. Without an ``outcome``, the error also decides the attempt's outcome.
    """

    error: BaseException
    outcome: Outcome | None = None


class _Failure(NamedTuple):
    """A step's last error, and the job's failures before it."""

    error: BaseException
    outcome: Failed
    failures: int


class Steps:
    """Implements the context's ``step``, ``sleep`` and ``receive``."""

    def __init__(self, attempt: AttemptState, task: BackWaveTask) -> None:
        self._attempt, self._task = attempt, task
        self.replays = False  # a test wants the attempt to end after each step
        self._marks = StepMarks(attempt)
        self.is_loaded = attempt.job.attempt == 1
        self._outer = sys.exception()  # a test may run jobs in an ``except`` block
        self._reached: set[str] = set()
        self._failures: dict[str, _Failure] = {}
        self._unreported: dict[str, BaseException] = {}
        self._follows_failure = False  # the handler has met a failure, and no step has run since
        self._inside: str | None = None  # the step that is under way
        self._coroutine: asyncio.Task[Any] | None = None  # the task of an async handler
        self._unawaited: list[str] = []  # the steps of coroutines that have not started
        self._abandoned: str | None = None  # the step for which the handler has stopped waiting
        self.ending: Ending | None = None

    # For the execution.

    @property
    def failures(self) -> int:
        """The job's failures since its last new mark."""
        return self._attempt.job.failures

    @property
    def caught(self) -> list[BaseException]:
        """The errors of this attempt that the handler has got as StepFailed, and caught."""
        return [each.error for each in self._failures.values()]

    def load(self) -> None:
        """Read the steps of earlier attempts, if the database answers."""
        if not self.is_loaded:
            try:
                self.is_loaded = self._marks.load()
            except (DatabaseError, InterfaceError) as error:
                if not is_outage(error):
                    raise
                outages.met_by_handler(error, self._attempt.using)

    def held_back(self) -> Unroutable | None:
        """Return why the handler must not start: the job has recorded a word that it doesn't declare."""
        for word in map(word_of, self._marks.known):
            if word not in self._task.steps:
                return Unroutable(
                    f"{HELD_BACK_CAUSE}{word!r}, which is not in steps=. If it was renamed, give it its old "
                    "name again. If it was removed, leave its name there"
                )
        return None

    def outcome_of(self, error: BaseException) -> Outcome | None:
        """Return the attempt's outcome, if a step has ended it with this error and has decided that."""
        return self.ending.outcome if self.ending is not None and self.ending.error is error else None

    def call(self, handler: Callable[[], Any]) -> Any:
        """Run the handler. If a step has ended the attempt, that counts, whatever the handler made of it."""
        value = None
        with self._leaving():
            value = handler()
        return self._unless_ended(value)

    async def acall(self, handler: Callable[[], Awaitable[Any]]) -> Any:
        """Do what ``call`` does with an async handler."""
        value, self._coroutine = None, asyncio.current_task()
        with self._leaving():
            value = await handler()
        return self._unless_ended(value)

    @contextmanager
    def _leaving(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            if self.ending is not None:
                if isinstance(error, Exception) and error is not self.ending.error:
                    line = "action=after_suspension job=%s name=%s: a step had ended the attempt already"
                    logger.warning(line, self._attempt.job.job_id, self._attempt.job.name, exc_info=error)
            elif isinstance(error, StepFailed):
                self._not_caught(error)
            else:
                raise
        finally:
            classes = (short_class(each.outcome.error.class_path) for each in self._failures.values())
            self._attempt.notes.step_errors = tuple(each[:NAME_LENGTH] for each in classes)
            self._report_caught()

    def _report_caught(self) -> None:
        """Report the failures of steps that the handler has caught.

        Otherwise a bug in a step would go unnoticed: each job would take its fallback, such as a refund, and
        succeed.
        """
        while self._unreported:
            name, error = self._unreported.popitem()
            copy_context().run(report_caught_step, self._attempt.job, self._attempt.notes, name, error)

    def _not_caught(self, error: StepFailed) -> None:
        """Record the step's own exception, so that filters and alerts find it."""
        self._attempt.notes.step, self.ending = error.step, Ending(error)
        self._unreported.pop(error.step, None)
        if (failure := self._failures.pop(error.step, None)) is not None:
            self.ending = Ending(failure.error, replace(failure.outcome, final=True))
            self._attempt.count_from(failure.failures)

    def _unless_ended(self, value: Any) -> Any:
        if self.ending is not None:
            raise self.ending.error
        if problem := self._not_awaited():
            raise InvalidStep(f"{self._task.module_path} has returned, but {problem}")
        for step in self._marks.known.values():
            if step.error is not None and step.name not in self._reached:
                line = (
                    "action=step_failure_skipped job=%s name=%s step=%s: an earlier attempt has met this "
                    "failure and the last has not, so both branches may have run"
                )
                logger.warning(line, self._attempt.job.job_id, self._attempt.job.name, step.name)
        return value

    def refuse_completion(self) -> None:
        """End the attempt if ``context.atomic()`` must not complete the job now."""
        if self.ending is not None:
            raise Suspended
        if problem := self._not_awaited():
            self._refuse(f"context.atomic(): {problem}")
        if self._inside is not None:
            self._refuse(
                f"context.atomic() would complete the job inside the step {self._inside!r}. Give that step "
                "atomic=True."
            )

    # For the context.

    def scoped(self, name: str) -> str:
        """Return a name for ``idempotency_key()`` or ``once()`` that no other step can have."""
        if self._inside is None:
            self._refuse(
                f"{self._task.module_path} has steps, so idempotency_key() and once() belong inside a step's "
                'function: context.step("charge", lambda: charge(key=context.idempotency_key())).'
            )
        whole = f"{PREFIX}{self._inside}/{name}"
        if len(whole) <= MARK_LENGTH:
            return whole
        return f"{PREFIX}/{hashlib.sha256(whole.encode('utf-8', 'surrogatepass')).hexdigest()}"

    def step(self, name: str, function: Any, args: Any, kwargs: Any, *, atomic: bool) -> Any:
        """Run a function, and keep its result."""
        if not callable(function) or isinstance(function, Task):
            if inspect.iscoroutine(function):
                function.close()
            self._refuse(
                f"The step {shown(name)} takes a function and its arguments, got {shown(function)}. Write "
                "context.step(name, send, order_id), and not context.step(name, send(order_id))."
            )
        return self._reach(Kind.STEP, name, partial(self._work, partial(function, *args, **kwargs), atomic))

    def sleep(self, name: str, length: Any) -> None:
        """End the attempt until the time is over."""
        self._reach(Kind.SLEEP, name, partial(self._sleep, length))

    def receive(self, name: str, timeout: Any) -> Any:
        """Take the oldest event of a name, or end the attempt until there is one."""
        return self._reach(Kind.RECEIVE, name, partial(self._receive, timeout))

    def in_thread(self, name: str, call: Callable[[], Any]) -> Coroutine[Any, Any, Any]:
        """Make a call of ``step``, ``sleep`` or ``receive`` for a coroutine.

        The name is noted to detect a missing ``await``, without which ``if areceive(…)`` would be true.
        """
        self._unawaited.append(name)
        return self._in_thread(name, call)

    async def _in_thread(self, name: str, call: Callable[[], Any]) -> Any:
        self._unawaited.remove(name)
        # Only the handler's own task may await a step. The handler could return before another task, and of
        # two waits side by side only one would count.
        if (own := self._coroutine) is None or asyncio.current_task() is not own:
            self._refuse(
                f"{self._task.module_path} awaits the step {shown(name)} in another task or event loop. "
                "Steps run one after the other: await each in the async handler itself, and gather "
                "coroutines inside one step."
            )
        cancels = own.cancelling()
        try:
            return await sync_to_async(call)()
        finally:
            # A cancelled step's thread goes on, so the handler must not act as if the step had failed.
            if own.cancelling() > cancels and self._attempt.switch.reason is None:
                self._abandoned = self._abandoned or name

    # What all kinds share.

    def _reach(self, kind: Kind, name: str, advance: Callable[[Step], Step]) -> Any:
        """Advance a step unless it is done; then return its result, or raise its failure."""
        if self.ending is not None:
            raise Suspended
        handled = sys.exception()
        try:
            self._report_caught()  # first, because a crash in this step would lose the report
            step = self._admit(kind, name)
            if not step.done:
                step = self._advance(step, advance, handled)
            result = decode_json(step.result or "null")
        except BaseException as error:
            self._end(error)
        if step.error is not None:
            self._follows_failure = True
            raise (StepTimeout if kind is Kind.RECEIVE else StepFailed)(step.name, step.error)
        return result

    def _advance(self, step: Step, advance: Callable[[Step], Step], handled: BaseException | None) -> Step:
        attempt = self._attempt
        attempt.notes.step = step.name
        attempt.stop_if_requested()
        if handled is not None and handled is not self._outer and _may_pass(handled):
            _note(
                handled,
                "No step starts while this error is handled. Raise it inside a step, and catch StepFailed.",
            )
            self._end(handled)
        if attempt.switch.leaving:
            self._end(Snooze(1), Released())
        self._inside = step.name
        try:
            with self.recording():
                step = advance(step)
        finally:
            self._inside = None
        # A replay must not hide that the handler has stopped waiting for the step.
        is_awaited = not (self._abandoned or (self._coroutine and self._coroutine.cancelling()))
        if self.replays and step.error is None and is_awaited:
            self._end(Snooze(1), Released())
        attempt.notes.step, self._follows_failure = None, False
        return step

    def _admit(self, kind: Kind, name: str) -> Step:
        """Return the step that the handler has come to, or refuse it."""
        what = f"context.{kind}({shown(name)}) in {self._task.module_path}"
        name = check_step_name(name, what)
        if problem := self._misplaced(kind) or self._misnamed(name):
            raise InvalidStep(f"{what}: {problem}")
        self._reached.add(name)
        step = self._marks.known.get(name) or Step(name, kind.value, self._attempt.now())
        if step.kind != kind:
            cause = f"{HELD_BACK_CAUSE}{name!r} as a {step.kind}, but now it is a {kind}"
            self._end(Snooze(1), Unroutable(f"{cause}. Give the new one another name"))
        return step

    def _misplaced(self, kind: Kind) -> str | None:
        if asyncio._get_running_loop() is not None:
            return f"in a coroutine, write `await context.a{kind}(…)`."
        if self._inside is not None:
            return f"the step {self._inside!r} is still running. Steps run one after the other."
        if problem := self._not_awaited():
            return problem
        if self._attempt.landed:
            return "context.atomic() has completed the job. Put that block last."
        if not self._marks.commits_at_once:
            return (
                "a step commits by itself, so it needs autocommit and no open transaction. Use atomic=True."
            )
        return None

    def _misnamed(self, name: str) -> str | None:
        if word_of(name) not in self._task.steps:
            return f"add {word_of(name)!r} to @job(steps=…)."
        if name in self._reached:
            return f"each step needs a name of its own. In a loop, number it: '{word_of(name)}:1'."
        if name not in self._marks.known and (
            len(self._marks.known) >= MOST_STEPS or self._marks.bytes > MOST_BYTES
        ):
            return (
                f"a job keeps {MOST_STEPS:,} steps with {MOST_BYTES >> 20} MiB of results at most. Let an "
                "atomic step enqueue another job for the rest."
            )
        return None

    def _not_awaited(self) -> str | None:
        if self._unawaited:
            return (
                f"the step {shown(self._unawaited[0])} was not awaited. Steps run one after the other: write "
                "`await` before each astep(), asleep() and areceive()."
            )
        if self._abandoned is not None:
            return (
                f"the wait for the step {shown(self._abandoned)} was cancelled, which doesn't stop its "
                "function. Put asyncio.timeout() inside that function, and catch StepFailed."
            )
        return None

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Surround our own statements. Their errors are no step's failure, whatever ``retry_on`` says."""
        try:
            yield
        except LeaseGone:
            self._attempt.switch.request_stop(StopReason.LEASE_LOST)
            self._end(Stopped(StopReason.LEASE_LOST))
        except (DatabaseError, InterfaceError) as error:
            if not is_outage(error) or pools.starved(error):
                raise
            outages.met_by_handler(error, self._attempt.using)
            again = Retry(1, f"the step {self._inside!r} could not be recorded: {one_line(error)}")
            again.__cause__ = error
            self._end(again)

    def _judge(self, error: Exception) -> Outcome:
        """Return what a step's error would make of the attempt."""
        attempt, task = self._attempt, self._task
        outcome = outcomes.of_error(attempt, task, error)
        # An outage is retried whatever ``retry_on`` says. Otherwise a failover would fail each job in a step.
        if isinstance(outcome, Failed) and is_outage(alone(error)):
            outcome = replace(outcome, final=isinstance(alone(error), task.give_up_on))
        outcome = outcomes.with_backoff(attempt, outcome, task)
        attempt.error = None  # the handler may yet go on
        return outcome

    def _refuse(self, text: str) -> NoReturn:
        self._end(InvalidStep(text))

    def _end(self, error: BaseException, outcome: Outcome | None = None) -> NoReturn:
        if self.ending is None:
            self.ending = Ending(error, outcome)
        raise Suspended from None

    # A step with a function.

    def _work(self, function: Callable[[], Any], atomic: bool, step: Step) -> Step:
        marks, called, returned = self._marks, False, False

        def work() -> Step:
            nonlocal called, returned
            called = True
            done = self._done(step, self._awaited(self._called(function), atomic=atomic))
            returned = True
            return done

        # A requeue must see that this step has begun, or it would take back the failure that led here.
        if self._follows_failure and step.name not in marks.known:
            marks.write(step, advances=False)
        try:
            done = marks.write_with(work) if atomic else work()
            self._refuse_open_transaction()
        except DatabaseBusy as error:
            # This may recur in each attempt, so it must count as a failure.
            if reads_old_snapshot(error.__cause__ or error):
                raise Retry(
                    1,
                    f"the atomic step {step.name!r} can't begin while a query is being read: on SQLite, "
                    "loop over list(queryset), and not over iterator()",
                ) from error
            raise
        except (InvalidOutput, InvalidStep, LeaseGone):
            raise
        except Exception as error:
            if self.ending is not None or not called or (returned and is_outage(error)):
                raise
            return self._failed(step, error)
        return done if atomic else marks.write(done)

    def _called(self, function: Callable[[], Any]) -> Any:
        try:
            return function()
        except RuntimeError as error:
            if self._coroutine is None or not _NO_LOOP.search(str(error)):
                raise
            raise InvalidStep(
                f"The function of the step {self._inside!r} is called in a thread, without an event loop. "
                "Put gather(), shield() and create_task() into an `async def`, and pass that."
            ) from error

    def _awaited(self, value: Any, *, atomic: bool) -> Any:
        if not inspect.isawaitable(value):
            return value
        if atomic:
            getattr(value, "close", str)()
            raise InvalidStep(f"The atomic step {self._inside!r} got a coroutine. Give it a plain function.")

        async def wait() -> Any:
            return await value

        return async_to_sync(wait)()

    def _done(self, step: Step, value: Any) -> Step:
        if self.ending is not None:  # the function has caught Suspended
            raise Suspended
        self._attempt.before_mark()
        return step._replace(done=True, result=encode_result(f"the step {step.name!r}", value))

    def _refuse_open_transaction(self) -> None:
        if not self._marks.commits_at_once:
            self._refuse(
                f"The step {self._inside!r} has left a transaction open. Use atomic() in a with statement."
            )

    def _failed(self, step: Step, error: Exception) -> Step:
        """Record a step's error if there will be no other try; or else end the attempt with it."""
        job = self._attempt.job
        _note(error, f"In the step {step.name!r}.")
        outcome = self._judge(error)
        # A step that was told to stop may fail for that reason, as in its ``finally``.
        stop = self._attempt.switch.reason if isinstance(outcome, Failed) else None
        is_last = job.failures + 1 >= job.max_attempts
        if stop is not None or not isinstance(outcome, Failed) or not (outcome.final or is_last):
            # The step's effect may have begun. Mark it, so that code which drops the step holds the job back.
            if step.name not in self._marks.known and self._marks.commits_at_once:
                with suppress(DatabaseError, InterfaceError, LeaseGone):
                    self._marks.write(step, advances=False)
            if stop is None:
                self._end(error, outcome)
            stopped = Stopped(stop)
            stopped.__cause__ = error
            self._end(stopped)
        self._refuse_open_transaction()
        failed = self._marks.write(step._replace(done=True, error=cause_of(outcome.error)))
        self._failures[step.name] = _Failure(error, outcome, job.failures)
        self._unreported[step.name] = error
        return failed

    # Waits.

    def _sleep(self, length: Any, step: Step) -> Step:
        step, left = self._timed(step, length)
        return self._wait(step, left) if left > 0 else self._marks.write(step._replace(done=True))

    def _receive(self, timeout: Any, step: Step) -> Step:
        step, left = self._timed(step, timeout)  # first, so that an event that has come in time is seen
        word, using = word_of(step.name), self._attempt.using
        if (event := events.oldest(self._attempt.job.job_id, word, using=using)) is not None:
            event_id, value = event
            received = partial(step._replace, done=True, result=value)
            # Lock the job before its event, in the same order as ``events.wake``. That then skips the job,
            # and doesn't wait.
            return self._marks.write_with(received, then=partial(events.remove, event_id, using=using))
        if left > 0:
            self._wait(step, left)
        return self._marks.write(step._replace(done=True, error=f"no event {word!r} came in time"))

    def _timed(self, step: Step, length: Any) -> tuple[Step, float]:
        """Return a wait with its end, and the seconds until then."""
        self._marks.connect()
        now = clock.read(self._attempt.using)
        until = step.until or end_of_wait(length, now, f"The time of context.{step.kind}({step.name!r})")
        return step._replace(until=until), seconds_between(now, until)

    def _wait(self, step: Step, seconds: float) -> NoReturn:
        if self._marks.known.get(step.name) != step:
            self._marks.write(step)
        seconds = min(max(1.0, seconds), LONGEST - 1)
        self._end(Snooze(seconds), Snoozed(seconds, receives=step.kind == Kind.RECEIVE))


def _note(error: BaseException, text: str) -> None:
    with suppress(AttributeError, TypeError):  # a frozen dataclass may be an exception
        error.add_note(text)


def _may_pass(error: BaseException) -> bool:
    """Whether an error may be gone at the next try, which would then take another branch."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(_may_pass, error.exceptions))
    return isinstance(error, Exception) and not isinstance(error, StepFailed)
