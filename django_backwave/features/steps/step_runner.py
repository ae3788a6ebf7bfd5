"""Runs the steps of one attempt. A step with a mark is replayed; any other runs and gets a mark (G19)."""

import asyncio
import hashlib
import inspect
import sys
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from asgiref.sync import sync_to_async
from django.db import DatabaseError, InterfaceError

from django_backwave.client.arguments.model_references import Reference
from django_backwave.client.jobs import BackWaveTask
from django_backwave.client.name_checks import check_step_name
from django_backwave.client.payload import shown
from django_backwave.compat import Task
from django_backwave.core.bounds import MARK_LENGTH, NAME_LENGTH
from django_backwave.core.jsontext import decode_json
from django_backwave.core.outcome import (
    HELD_BACK_CAUSE,
    Outcome,
    Released,
    Unroutable,
    short_class,
)
from django_backwave.core.steps import MOST_BYTES, MOST_STEPS, PREFIX, Kind, StepRecord, word_of
from django_backwave.exceptions import (
    InvalidArguments,
    InvalidStep,
    Snooze,
    StepFailed,
    StepTimeout,
    Suspended,
)
from django_backwave.features.steps import call_fingerprints, compensation, values, waits
from django_backwave.features.steps.attempt_state import Course, note
from django_backwave.features.steps.function_runner import Functions
from django_backwave.logs import get_logger
from django_backwave.store.database.errors import is_outage
from django_backwave.worker.database import outages
from django_backwave.worker.running.errors import alone
from django_backwave.worker.running.state import AttemptState

logger = get_logger("worker")


class StepRunner(Course):
    """Implements the context's ``step``, ``sleep`` and ``receive``."""

    def __init__(self, attempt: AttemptState, task: BackWaveTask) -> None:
        super().__init__(attempt, task)
        self.replays = False  # set by the test helpers, to exercise replays
        self.is_loaded = attempt.job.attempt == 1
        self._functions = Functions(self)
        self._moves = call_fingerprints.Moves(self.marks.known)
        self._outer = sys.exception()  # a test may run jobs in an ``except`` block
        self._reached: set[str] = set()
        self._unawaited: list[str] = []  # the steps whose coroutines were created but not awaited yet
        self._abandoned: str | None = None  # the step for which the handler has stopped waiting

    # Called by the execution.

    @property
    def failures(self) -> int:
        """The job's failures since its last new mark."""
        return self.attempt.job.failures

    @property
    def caught(self) -> list[BaseException]:
        """The step errors of this attempt that the handler has caught as StepFailed."""
        return [each.error for each in self._functions.failures.values()]

    def load(self) -> None:
        """Read the steps of earlier attempts, if the database answers."""
        if not self.is_loaded:
            try:
                self.is_loaded = self.marks.load()
            except (DatabaseError, InterfaceError) as error:
                if not is_outage(error):
                    raise
                outages.met_by_handler(error, self.attempt.using)

    def held_back(self) -> Unroutable | None:
        """Return why the handler must not start: the job has recorded a step that is no longer declared."""
        for word in map(word_of, self.marks.known):
            if word not in self.task.steps:
                return Unroutable(
                    f"{HELD_BACK_CAUSE}{word!r}, which is not in steps=. If it was renamed, give it its old "
                    "name again. If it was removed, leave its name there"
                )
        return None

    def expect_rows(self, references: Collection[Reference]) -> Callable[[Reference], bool]:
        """Track the rows among the arguments. Return a function that says whether a row may be missing."""
        self.marks.deleted.watch(references)
        return self.marks.deleted.allows

    def outcome_of(self, error: BaseException) -> Outcome | None:
        """Return the outcome that a step chose when it ended the attempt with this error, if any."""
        return self.ending.outcome if self.ending is not None and self.ending.error is error else None

    def call(self, handler: Callable[[], Any]) -> Any:
        """Run the handler. If a step has ended the attempt, that ending counts, even if it was caught."""
        value = None
        with self._leaving():
            value = handler()
        self._refuse_return()
        return value

    async def acall(self, handler: Callable[[], Awaitable[Any]]) -> Any:
        """The async version of ``call``."""
        value, self.coroutine = None, asyncio.current_task()
        with self._leaving():
            value = await handler()
        self._refuse_return()
        return value

    @contextmanager
    def _leaving(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            if self.ending is not None:
                if isinstance(error, Exception) and error is not self.ending.error:
                    line = "action=after_suspension job=%s name=%s: a step had ended the attempt already"
                    logger.warning(line, self.attempt.job.job_id, self.attempt.job.name, exc_info=error)
            elif isinstance(error, StepFailed):
                self._functions.not_caught(error)
            else:
                raise
        finally:
            classes = (
                short_class(each.outcome.error.class_path) for each in self._functions.failures.values()
            )
            self.attempt.notes.step_errors = tuple(each[:NAME_LENGTH] for each in classes)
            self._functions.report_caught()

    def _refuse_return(self) -> None:
        if self.ending is not None:
            raise self.ending.error
        if problem := self._not_awaited():
            raise InvalidStep(f"{self.task.module_path} has returned, but {problem}")
        self._refuse_moved(self._moves.skipping())
        for step in self.marks.known.values():
            if step.error is not None and step.name not in self._reached:
                line = (
                    "action=step_failure_skipped job=%s name=%s step=%s: an earlier attempt has met this "
                    "failure and the last has not, so both branches may have run"
                )
                logger.warning(line, self.attempt.job.job_id, self.attempt.job.name, step.name)

    def refuse_completion(self) -> None:
        """End the attempt if ``context.atomic()`` must not complete the job now."""
        if self.ending is not None:
            raise Suspended
        if problem := self._not_awaited():
            self.refuse(f"context.atomic(): {problem}")
        try:
            self._refuse_moved(self._moves.skipping())
        except InvalidStep as error:
            self.end(error)
        if self.inside is not None:
            self.refuse(
                f"context.atomic() would complete the job inside the step {self.inside!r}. Give that step "
                "atomic=True."
            )

    # Called by the job's context.

    def scoped(self, name: str) -> str:
        """Return a name for ``idempotency_key()`` or ``once()`` that no other step can have."""
        if self.inside is None:
            self.refuse(
                f"{self.task.module_path} has steps, so idempotency_key() and once() belong inside a step's "
                'function: context.step("charge", lambda: charge(key=context.idempotency_key())).'
            )
        whole = f"{PREFIX}{self.inside}/{name}"
        if len(whole) <= MARK_LENGTH:
            return whole
        return f"{PREFIX}/{hashlib.sha256(whole.encode('utf-8', 'surrogatepass')).hexdigest()}"

    def step(self, name: Any, function: Any, args: Any, kwargs: Any, *, atomic: bool) -> Any:
        """Run a function as a step and record its result, or replay the recorded result."""
        if not callable(function) or isinstance(function, Task):
            if inspect.iscoroutine(function):
                function.close()
            self.refuse(
                f"The step {shown(name)} takes a function and its arguments, got {shown(function)}. Write "
                "context.step(name, send, order_id), and not context.step(name, send(order_id))."
            )
        known, call = self.marks.known, list[str]()
        deep = isinstance(name, str) and call_fingerprints.is_counted(name, known, first=0)
        if deep or (isinstance(name, str) and call_fingerprints.is_counted(name, known, first=1)):
            call = call_fingerprints.fingerprint(self.attempt.job.job_id, function, args, kwargs, deep=deep)
        work = partial(self._functions.run, partial(function, *args, **kwargs), atomic)
        return self._reach(Kind.STEP, name, work, call=call)[1]

    def sleep(self, name: str, length: Any) -> None:
        """End the attempt, and let the job resume when the sleep is over."""
        self._reach(Kind.SLEEP, name, partial(waits.sleep, self, length))

    def receive(self, names: Sequence[Any], timeout: Any) -> tuple[str, Any]:
        """Take the oldest event of these names, or end the attempt until there is one."""
        name, *others = names
        if not all(isinstance(each, str) and word_of(each) in self.task.steps for each in others):
            self.refuse(
                f"context.receive_any() in {self.task.module_path} takes names from @job(steps=…), one by "
                f"one, got {shown(others)}."
            )
        words = list(dict.fromkeys(word_of(str(each)) for each in names))
        if len(words) > 1 and isinstance(name, str):
            name = self._begun_as(name, words)
        step, value = self._reach(Kind.RECEIVE, name, partial(waits.receive, self, words, timeout))
        if step.event not in words:
            self.hold_back(f"{step.name!r} with the event {step.event!r}, for which it no longer waits")
        return step.event or "", value

    def _begun_as(self, name: str, words: list[str]) -> str:
        """Return the name under which a wait was recorded, even if a deploy has reordered its events."""
        others = (word + name.removeprefix(word_of(name)) for word in words)
        known = self.marks.known
        begun = (each for each in others if each in known and each not in self._reached)
        return next((each for each in begun if known[each].kind == Kind.RECEIVE), name)

    def in_thread(self, name: str, call: Callable[[], Any]) -> Coroutine[Any, Any, Any]:
        """Return a coroutine that runs a call of ``step``, ``sleep`` or ``receive`` in a thread.

        The name is recorded to detect a missing ``await``: ``if areceive(…)`` would always be true.
        """
        self._unawaited.append(name)
        return self._in_thread(name, call)

    async def _in_thread(self, name: str, call: Callable[[], Any]) -> Any:
        self._unawaited.remove(name)
        # Only the handler's own task may await a step. The handler could return before another task has
        # finished, and of two concurrent waits only one would count.
        if (own := self.coroutine) is None or asyncio.current_task() is not own:
            self.refuse(
                f"{self.task.module_path} awaits the step {shown(name)} in another task or event loop. "
                "Steps run one after the other: await each in the async handler itself, and gather "
                "coroutines inside one step."
            )
        cancels = own.cancelling()
        try:
            return await sync_to_async(call)()
        finally:
            # A cancelled step's thread keeps running, so the handler must not act as if the step had failed.
            if own.cancelling() > cancels and self.attempt.switch.reason is None:
                self._abandoned = self._abandoned or name

    # Shared by all kinds of steps.

    def _reach(
        self, kind: Kind, name: str, advance: Callable[[StepRecord], StepRecord], call: Sequence[str] = ()
    ) -> tuple[StepRecord, Any]:
        """Run a step unless it is done. Then return it with its result, or raise its failure."""
        if self.ending is not None:
            raise Suspended
        handled = sys.exception()
        try:
            self._functions.report_caught()  # first, because a crash in this step would lose the report
            step = self._admit(kind, name)
            self._refuse_moved(self._moves.meet(step, call))
            if not step.done:
                self._refuse_moved(self._moves.skipping())
                step = self._advance(step.noting(call=call) if call else step, advance, handled)
            result = self._result_of(step)
        except BaseException as error:
            self.end(error)
        if step.error is not None:
            self._functions.follows_failure = True
            failure = StepTimeout if kind is Kind.RECEIVE else StepFailed
            raise failure(step.name, step.error, step.detail.get("causes", ()))
        return step, result

    def _refuse_moved(self, name: str | None) -> None:
        if name is not None:
            raise InvalidStep(
                f"The step {name!r} of {self.task.job_name} has finished for another item, and now has the "
                "item of another step, so the loop would skip items. End the name with the item's primary "
                f"key, as in f'{word_of(name)}:id{{item.pk}}'. A requeue then runs each item that the loop "
                "still finds."
            )

    def _result_of(self, step: StepRecord) -> Any:
        if not step.detail.get("typed"):
            return decode_json(step.result or "null")
        try:
            with self.recording():
                self.marks.connect()
                return values.decode(self.task, step.result or "null")
        except InvalidArguments as error:
            self.hold_back(f"{step.name!r} with a result that this code can't read: {error}")

    def _advance(
        self, step: StepRecord, advance: Callable[[StepRecord], StepRecord], handled: BaseException | None
    ) -> StepRecord:
        attempt = self.attempt
        attempt.notes.step = step.name
        attempt.stop_if_requested()
        if handled is not None and handled is not self._outer and _may_pass(handled):
            step = self._after_error(step, handled)
        elif self.marks.has_failure and (
            why := compensation.left_behind(step.name, self.marks.known, self._reached)
        ):
            self.hold_back(why)
        if attempt.switch.leaving:
            self.end(Snooze(1), Released())
        self.inside = step.name
        try:
            with self.recording():
                step = advance(step)
        finally:
            self.inside = None
        # A replay must not hide that the handler has stopped waiting for the step.
        is_awaited = not (self._abandoned or (self.coroutine and self.coroutine.cancelling()))
        if self.replays and step.error is None and is_awaited:
            self.end(Snooze(1), Released())
        attempt.notes.step, self._functions.follows_failure = None, False
        return step

    def _after_error(self, step: StepRecord, error: BaseException) -> StepRecord:
        """Allow a step to run while an error is being handled, but only if that error is never retried.

        An error that has merely used up the attempts may not recur after a requeue, and the job must then be
        able to continue its normal path.
        """
        if isinstance(alone(error), Snooze) or not self.task.is_final(error):
            note(
                error,
                "No step starts while this error is handled. Raise it inside a step, and catch StepFailed.",
            )
            self.end(error)
        self._functions.follows_failure = True
        return step.noting(after_error=True)

    def _admit(self, kind: Kind, name: str) -> StepRecord:
        """Validate the step that the handler has reached, and return its record."""
        what = f"context.{kind}({shown(name)}) in {self.task.module_path}"
        name = check_step_name(name, what)
        if problem := self._misplaced(kind) or self._misnamed(name):
            raise InvalidStep(f"{what}: {problem}")
        self._reached.add(name)
        step = self.marks.known.get(name) or StepRecord(name, kind.value, self.attempt.now())
        if step.kind != kind:
            self.hold_back(
                f"{name!r} as a {step.kind}, but now it is a {kind}. Give the new one another name"
            )
        if kind is not Kind.STEP and word_of(name) in self._functions.options:
            raise InvalidStep(f"{what}: the options of a Step are for a function. Declare only the name.")
        return step

    def _misplaced(self, kind: Kind) -> str | None:
        if asyncio._get_running_loop() is not None:
            return f"in a coroutine, write `await context.a{kind}(…)`."
        if self.inside is not None:
            return f"the step {self.inside!r} is still running. Steps run one after the other."
        if problem := self._not_awaited():
            return problem
        if self.attempt.landed:
            return "context.atomic() has completed the job. Put that block last."
        if not self.marks.commits_at_once:
            return (
                "a step commits by itself, so it needs autocommit and no open transaction. Use atomic=True."
            )
        return None

    def _misnamed(self, name: str) -> str | None:
        if word_of(name) not in self.task.steps:
            return f"add {word_of(name)!r} to @job(steps=…)."
        if name in self._reached:
            return f"each step needs a name of its own. In a loop, add a primary key: '{word_of(name)}:7'."
        if name not in self.marks.known and (
            len(self.marks.known) >= MOST_STEPS or self.marks.bytes > MOST_BYTES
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


def _may_pass(error: BaseException) -> bool:
    """Whether an error may not recur in the next try, which would then take another branch."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(_may_pass, error.exceptions))
    return isinstance(error, Exception) and not isinstance(error, StepFailed)
