"""Runs the steps of one attempt (G19). A finished step returns its recorded result, and doesn't run again."""

import asyncio
import hashlib
import inspect
import sys
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NoReturn

from asgiref.sync import sync_to_async
from django.db import DatabaseError, InterfaceError
from django.db.models import Q
from django.db.models.manager import BaseManager
from django.tasks import Task

from django_backwave.base.reprs import short_repr
from django_backwave.client.arguments.model_references import ModelReference
from django_backwave.client.jobs import BackWaveTask
from django_backwave.client.name_checks import check_step_name
from django_backwave.client.parent_options import parse_if_failed
from django_backwave.client.relatives import Relatives
from django_backwave.core.bounds import MARK_LENGTH, NAME_LENGTH
from django_backwave.core.error_chains import add_error_note
from django_backwave.core.outcome import (
    HELD_BACK_CAUSE,
    NO_ENCRYPTION_KEY_CAUSE,
    Outcome,
    Released,
    Unroutable,
    short_class_name,
)
from django_backwave.core.steps import MAX_RESULT_BYTES, MAX_STEPS, PREFIX, StepKind, StepRecord, base_name_of
from django_backwave.core.text.jsontext import decode_json, encode_json
from django_backwave.exceptions import (
    InvalidArguments,
    InvalidJob,
    InvalidStep,
    MissingEncryptionKey,
    Snooze,
    StepFailed,
    StepTimeout,
    Suspended,
)
from django_backwave.features.steps import call_fingerprints, compensation, parts, values, waits
from django_backwave.features.steps.attempt_state import SharedStepState
from django_backwave.features.steps.function_caller import StepFunctionCaller
from django_backwave.features.steps.loop_position import LoopPosition
from django_backwave.features.steps.loops.atomic_loop import AtomicLoop
from django_backwave.features.steps.loops.filters import filter_values
from django_backwave.features.steps.loops.keyset import KeysetPager
from django_backwave.features.steps.loops.list_loop import ListLoop
from django_backwave.features.steps.loops.plain_loop import PlainLoop
from django_backwave.features.steps.loops.row_loop import report_progress
from django_backwave.features.steps.loops.validation import describe_invalid_loop
from django_backwave.logs import get_logger
from django_backwave.store.database.errors import is_outage
from django_backwave.worker.database import outages
from django_backwave.worker.running.errors import unwrap_group
from django_backwave.worker.running.state import AttemptState

logger = get_logger("worker")


class StepDispatcher(SharedStepState):
    """Implements the context's ``step``, ``each``, ``sleep``, ``receive`` and ``wait_for``."""

    def __init__(self, attempt: AttemptState, task: BackWaveTask) -> None:
        super().__init__(attempt, task)
        self.is_loaded = attempt.job.attempt == 1
        self._functions = StepFunctionCaller(self)
        self._moved_items = call_fingerprints.LoopReorderDetector(self.marks.known)
        self._outer_exception = sys.exception()  # a test may run jobs in an ``except`` block
        self._reached: set[str] = set()
        self._unawaited: list[str] = []  # the steps whose coroutines were created but not awaited yet
        self._abandoned: str | None = None  # the step for which the handler has stopped waiting

    # The worker's ``Execution`` calls the methods below.

    @property
    def failures(self) -> int:
        """How often the job has failed since it last recorded a step."""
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
                outages.record_handler_error(error, self.attempt.using)

    def outcome_if_unrunnable(self) -> Unroutable | None:
        """Return an Unroutable outcome if the job has recorded a step that this code no longer declares."""
        for name in map(base_name_of, self.marks.known):
            if name not in self.task.steps:
                return Unroutable(
                    f"{HELD_BACK_CAUSE}{name!r}, which is not in steps=. If it was renamed, give it its old "
                    "name again. If it was removed, leave its name there"
                )
        return None

    def expect_model_references(
        self, references: Collection[ModelReference]
    ) -> Callable[[ModelReference], bool]:
        """Start tracking which model instances among the job's arguments are deleted by its steps.

        Return a function that says whether a missing instance is acceptable, because a step deleted it.
        """
        self.marks.deleted.watch(references)
        return self.marks.deleted.may_be_missing

    def outcome_of(self, error: BaseException) -> Outcome | None:
        """Return the outcome that a step chose when it ended the attempt with this error, if any."""
        return self.ending.outcome if self.ending is not None and self.ending.error is error else None

    def call(self, handler: Callable[[], Any]) -> Any:
        """Run the handler, and return its value.

        If a step has ended the attempt, raise that step's error, even if the handler caught Suspended.
        """
        value = None
        with self._handling_handler_exit():
            value = handler()
        self._check_handler_return()
        return value

    async def acall(self, handler: Callable[[], Awaitable[Any]]) -> Any:
        """The async version of ``call``."""
        value, self.handler_task = None, asyncio.current_task()
        with self._handling_handler_exit():
            value = await handler()
        self._check_handler_return()
        return value

    @contextmanager
    def _handling_handler_exit(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            if self.ending is not None:
                if isinstance(error, Exception) and error is not self.ending.error:
                    line = "action=after_suspension job=%s name=%s: a step had ended the attempt already"
                    logger.warning(line, self.attempt.job.job_id, self.attempt.job.name, exc_info=error)
            elif isinstance(error, StepFailed):
                self._functions.handle_uncaught_failure(error)
            else:
                raise
        finally:
            classes = (
                short_class_name(each.outcome.error.class_path) for each in self._functions.failures.values()
            )
            self.attempt.annotations.step_errors = tuple(each[:NAME_LENGTH] for each in classes)
            self._functions.report_caught_failures()

    def _check_handler_return(self) -> None:
        if self.ending is not None:
            raise self.ending.error
        if problem := self._describe_await_misuse():
            raise InvalidStep(f"{self.task.module_path} has returned, but {problem}")
        self._raise_if_loop_reordered(self._moved_items.find_step_skipping_item())
        for step in self.marks.known.values():
            if step.error is not None and step.name not in self._reached:
                line = (
                    "action=step_failure_skipped job=%s name=%s step=%s: an earlier attempt has met this "
                    "failure and the last has not, so both branches may have run"
                )
                logger.warning(line, self.attempt.job.job_id, self.attempt.job.name, step.name)

    def reject_atomic_block(self) -> None:
        """End the attempt if ``context.atomic()`` must not complete the job now."""
        if self.ending is not None:
            raise Suspended
        if problem := self._describe_await_misuse():
            self.reject_misuse(f"context.atomic(): {problem}")
        try:
            self._raise_if_loop_reordered(self._moved_items.find_step_skipping_item())
        except InvalidStep as error:
            self.end_attempt(error)
        if self.current_step is not None:
            self.reject_misuse(
                f"context.atomic() would complete the job inside the step {self.current_step!r}. "
                "Give that step atomic=True."
            )

    # ``JobContext`` calls the methods below, on behalf of the handler.

    def prefix_with_step(self, name: str) -> str:
        """Make a name for ``idempotency_key()`` or ``once()`` unique by adding the running step's name."""
        if self.current_step is None:
            self.reject_misuse(
                f"{self.task.module_path} has steps, so idempotency_key() and once() belong inside a step's "
                'function: context.step("charge", lambda: charge(key=context.idempotency_key())).'
            )
        if self.current_rows is not None:
            name = f"{encode_json(self.current_rows.keys)}/{name}"
        whole = f"{PREFIX}{self.current_step}/{name}"
        if len(whole) <= MARK_LENGTH:
            return whole
        return f"{PREFIX}/{hashlib.sha256(whole.encode('utf-8', 'surrogatepass')).hexdigest()}"

    def name_for_once(self, name: str) -> str:
        """Return the name of the mark for a ``once()`` block in the running step."""
        if self.current_rows is not None:
            self.reject_misuse(
                f"context.once() in the loop {self.current_step!r} would store a mark for each row. "
                "Use idempotency_key(), or let the loop enqueue a job for each row."
            )
        return self.prefix_with_step(name)

    def step(self, name: Any, function: Any, args: Any, kwargs: Any, *, atomic: bool) -> Any:
        """Run a function as a step and record its result, or replay the recorded result."""
        if not callable(function) or isinstance(function, Task):
            self._reject_function("step", name, function, example="send")
        call = self._hash_call_if_numbered(name, function, args, kwargs)
        work = partial(self._functions.run, partial(function, *args, **kwargs), atomic)
        return self._run_or_replay_step(StepKind.STEP, name, work, call=call)[1]

    def wait_for(self, name: Any, function: Any, args: Any, kwargs: Any, if_failed: Any) -> Relatives:
        """Enqueue parts as an atomic step, end the attempt until they have ended, and return them."""
        if not callable(function) or isinstance(function, Task):
            self._reject_function("wait_for", name, function, example="send.enqueue")
        what = self._describe_call("wait_for", name)
        try:
            if_failed = parse_if_failed(if_failed, f"{what}: if_failed")
        except InvalidJob as error:
            self.reject_misuse(str(error))
        if self.attempt.job.sequence:
            self.reject_misuse(
                f"{what}: a job in a sequence can't wait for other jobs. Discard it, and enqueue it without "
                "a sequence. Its parts may have one."
            )
        call = self._hash_call_if_numbered(name, function, args, kwargs)
        enqueue = partial(function, *args, **kwargs)
        work = partial(parts.wait_for, self, self._functions, enqueue, if_failed)
        step, _ = self._run_or_replay_step(StepKind.WAIT_FOR, name, work, call=call)
        return parts.Parts(self.attempt.job.job_id, step, using=self.attempt.using)

    def parent_latches(self) -> Q:
        """Return the condition that a latch leads to a parent from ``after``, and not to a part."""
        steps = list(self.marks.known.values())  # another thread may record a step meanwhile
        first_ids = [ids[0] for step in steps if (ids := step.latch_ids)]
        return Q(pk__lt=min(first_ids)) if first_ids else Q()

    def _reject_function(self, method: str, name: Any, function: Any, *, example: str) -> NoReturn:
        if inspect.iscoroutine(function):
            function.close()
        self.reject_misuse(
            f"The step {short_repr(name)} takes a function and its arguments, got "
            f"{short_repr(function)}. Write context.{method}(name, {example}, order_id), "
            f"and not context.{method}(name, {example}(order_id))."
        )

    def _hash_call_if_numbered(self, name: Any, function: Any, args: Any, kwargs: Any) -> list[str]:
        """Return the hashes of a step's arguments, if its name may end in a counter."""
        if not isinstance(name, str):
            return []
        known = self.marks.known
        deep = call_fingerprints.has_counter_suffix(name, known, first=0)
        if not (deep or call_fingerprints.has_counter_suffix(name, known, first=1)):
            return []
        return call_fingerprints.hash_step_arguments(
            self.attempt.job.job_id, function, args, kwargs, deep=deep
        )

    def each(
        self, name: str, rows: Any, function: Any, *, batch_size: int, passes_lists: bool, atomic: bool
    ) -> int:
        """Run or resume a loop over a queryset, and return its number of rows."""
        method = "each_batch" if passes_lists else "each"
        rows = rows.all() if isinstance(rows, BaseManager) else rows
        atomic_on = self.attempt.using if atomic else None
        if problem := describe_invalid_loop(rows, function, batch_size, atomic_on=atomic_on):
            self.reject_misuse(f"{self._describe_call(method, name)}: {problem}")
        loop_class = ListLoop if passes_lists else AtomicLoop if atomic else PlainLoop
        loop = loop_class(
            self, self._functions, KeysetPager(rows), function, batch_size=batch_size, atomic=atomic
        )
        call = self._hash_call_if_numbered(name, function, filter_values(rows), {})
        step, _ = self._run_or_replay_step(StepKind.EACH, name, loop.run, call=call, method=method)
        position = LoopPosition.decode(step.result)
        report_progress(self, step, position)  # also for a replay, because each attempt starts without any
        return position.done

    def sleep(self, name: str, length: Any) -> None:
        """End the attempt, and let the job resume when the sleep is over."""
        self._run_or_replay_step(StepKind.SLEEP, name, partial(waits.sleep, self, length))

    def receive(self, names: Sequence[Any], timeout: Any) -> tuple[str, Any]:
        """Take the oldest event of these names, or end the attempt until there is one."""
        name, *others = names
        if not all(isinstance(each, str) and base_name_of(each) in self.task.steps for each in others):
            self.reject_misuse(
                f"context.receive_any() in {self.task.module_path} takes names from @job(steps=…), one by "
                f"one, got {short_repr(others)}."
            )
        event_names = list(dict.fromkeys(base_name_of(str(each)) for each in names))
        if len(event_names) > 1 and isinstance(name, str):
            name = self._recorded_receive_name(name, event_names)
        step, value = self._run_or_replay_step(
            StepKind.RECEIVE, name, partial(waits.receive, self, event_names, timeout)
        )
        if step.event not in event_names:
            self.end_as_unroutable(
                f"{step.name!r} with the event {step.event!r}, for which it no longer waits"
            )
        return step.event or "", value

    def _recorded_receive_name(self, name: str, event_names: list[str]) -> str:
        """Return the step name under which a ``receive_any()`` was recorded, or ``name`` if it is new.

        The step is named after its first event, so the names differ if a deploy has reordered the events.
        """
        others = (base_name + name.removeprefix(base_name_of(name)) for base_name in event_names)
        known = self.marks.known
        begun = (each for each in others if each in known and each not in self._reached)
        return next((each for each in begun if known[each].kind == StepKind.RECEIVE), name)

    def run_in_thread(self, name: str, call: Callable[[], Any]) -> Coroutine[Any, Any, Any]:
        """Return a coroutine that runs a step of any kind in a thread.

        The name is remembered until then, to detect a missing ``await``. Without that check, the mistake
        ``if context.areceive(...)`` would go unnoticed, because a coroutine is always true.
        """
        self._unawaited.append(name)
        return self._await_in_thread(name, call)

    async def _await_in_thread(self, name: str, call: Callable[[], Any]) -> Any:
        self._unawaited.remove(name)
        # Only the handler's own asyncio task may await a step. Otherwise the handler could return while a
        # step still runs, or two steps could wait concurrently although the job can record only one wait.
        if (handler_task := self.handler_task) is None or asyncio.current_task() is not handler_task:
            self.reject_misuse(
                f"{self.task.module_path} awaits the step {short_repr(name)} in another task or event loop. "
                "Steps run one after the other: await each in the async handler itself, and gather "
                "coroutines inside one step."
            )
        cancels = handler_task.cancelling()
        try:
            return await sync_to_async(call)()
        finally:
            # If the await was cancelled, the step's thread still runs. Remember that, to refuse later steps:
            # the handler must not continue as if this step had failed.
            if handler_task.cancelling() > cancels and self.attempt.switch.reason is None:
                self._abandoned = self._abandoned or name

    # The methods below serve all kinds of step.

    def _run_or_replay_step(
        self,
        kind: StepKind,
        name: str,
        advance: Callable[[StepRecord], StepRecord],
        call: Sequence[str] = (),
        method: str = "",
    ) -> tuple[StepRecord, Any]:
        """Run a step unless it is done. Then return it with its result, or raise its failure.

        ``method`` names the context's method in errors, if that differs from the kind.
        """
        if self.ending is not None:
            raise Suspended
        handled = sys.exception()
        try:
            # Report earlier steps' caught failures first, because a crash in this step would lose them.
            self._functions.report_caught_failures()
            step = self._validate_step(kind, name, method or kind)
            self._raise_if_loop_reordered(self._moved_items.check_step(step, call))
            if not step.done:
                self._raise_if_loop_reordered(self._moved_items.find_step_skipping_item())
                step = self._run_step(step.with_detail(call=call) if call else step, advance, handled)
            result = self._decode_result(step)
        except BaseException as error:
            self.end_attempt(error)
        if step.error is not None:
            self._functions.follows_failure = True
            failure = StepTimeout if kind is StepKind.RECEIVE else StepFailed
            raise failure(step.name, step.error, step.detail.get("causes", ()))
        return step, result

    def _raise_if_loop_reordered(self, name: str | None) -> None:
        if name is not None:
            raise InvalidStep(
                f"The step {name!r} of {self.task.job_name} has finished for another item, and now has the "
                "item of another step, so the loop would skip items. End the name with the item's primary "
                f"key, as in f'{base_name_of(name)}:id{{item.pk}}'. "
                "A requeue then runs each item that the loop still finds."
            )

    def _decode_result(self, step: StepRecord) -> Any:
        if not step.detail.get("typed"):
            return decode_json(step.result or "null")
        try:
            with self.recording():
                self.marks.check_connection()
                return values.decode(self.task, step.result or "null")
        except MissingEncryptionKey as error:
            self.end_attempt(Snooze(1), Unroutable(f"{NO_ENCRYPTION_KEY_CAUSE}{error}"))
        except InvalidArguments as error:
            self.end_as_unroutable(f"{step.name!r} with a result that this code can't read: {error}")

    def _run_step(
        self, step: StepRecord, advance: Callable[[StepRecord], StepRecord], handled: BaseException | None
    ) -> StepRecord:
        attempt = self.attempt
        attempt.annotations.step = step.name
        attempt.stop_if_requested()
        if handled is not None and handled is not self._outer_exception and _may_be_transient(handled):
            step = self._allow_step_during_error(step, handled)
        elif self.marks.has_failure and (
            why := compensation.find_skipped_failure(step.name, self.marks.known, self._reached)
        ):
            self.end_as_unroutable(why)
        if attempt.switch.shutting_down:
            self.end_attempt(Snooze(1), Released())
        self.current_step = step.name
        try:
            with self.recording():
                step = advance(step)
        finally:
            self.current_step = self.current_rows = None
        # Tests may end the attempt after each step to exercise replays. Skip that if the handler has
        # cancelled its await, because the replay would hide that mistake.
        is_awaited = not (self._abandoned or (self.handler_task and self.handler_task.cancelling()))
        if self.ends_after_each_step and step.error is None and is_awaited:
            self.end_attempt(Snooze(1), Released())
        attempt.annotations.step, self._functions.follows_failure = None, False
        return step

    def _allow_step_during_error(self, step: StepRecord, error: BaseException) -> StepRecord:
        """Let a step start inside an ``except`` block only if the error is of a kind that is never retried.

        Otherwise end the attempt with that error. A retry or a requeue might not raise it again, and the job
        must then be able to take its normal path, with no cleanup step recorded.
        """
        if isinstance(unwrap_group(error), Snooze) or not self.task.is_final(error):
            add_error_note(
                error,
                "No step starts while this error is handled. Raise it inside a step, and catch StepFailed.",
            )
            self.end_attempt(error)
        self._functions.follows_failure = True
        return step.with_detail(after_error=True)

    def _describe_call(self, method: str, name: str) -> str:
        return f"context.{method}({short_repr(name)}) in {self.task.module_path}"

    def _validate_step(self, kind: StepKind, name: str, method: str) -> StepRecord:
        """Validate the step that the handler has reached, and return its record."""
        what = self._describe_call(method, name)
        name = check_step_name(name, what)
        if problem := self._describe_call_site_misuse(method) or self._describe_invalid_name(name):
            raise InvalidStep(f"{what}: {problem}")
        self._reached.add(name)
        step = self.marks.known.get(name) or StepRecord(name, kind.value, self.attempt.now())
        if step.kind != kind:
            old, new = ("loop" if each == StepKind.EACH else each for each in (step.kind, kind))
            self.end_as_unroutable(
                f"{name!r} as a {old}, but now it is a {new}. Give the new one another name"
            )
        if kind in (StepKind.SLEEP, StepKind.RECEIVE) and base_name_of(name) in self._functions.options:
            raise InvalidStep(f"{what}: the options of a Step are for a function. Declare only the name.")
        return step

    def _describe_call_site_misuse(self, method: str) -> str | None:
        if asyncio._get_running_loop() is not None:
            return f"in a coroutine, write `await context.a{method}(…)`."
        if self.current_step is not None:
            return f"the step {self.current_step!r} is still running. Steps run one after the other."
        if problem := self._describe_await_misuse():
            return problem
        if self.attempt.is_committed:
            return "context.atomic() has completed the job. Put that block last."
        if not self.marks.commits_immediately:
            return (
                "a step commits by itself, so it needs autocommit and no open transaction. Use atomic=True."
            )
        return None

    def _describe_invalid_name(self, name: str) -> str | None:
        if base_name_of(name) not in self.task.steps:
            return f"add {base_name_of(name)!r} to @job(steps=…)."
        if name in self._reached:
            return (
                f"each step needs a name of its own. In a loop, add a primary key: '{base_name_of(name)}:7'."
            )
        if name not in self.marks.known and (
            len(self.marks.known) >= MAX_STEPS or self.marks.bytes > MAX_RESULT_BYTES
        ):
            return (
                f"a job keeps {MAX_STEPS:,} steps with {MAX_RESULT_BYTES >> 20} MiB of results at most. "
                "Let an atomic step enqueue another job for the rest, or use context.each() for a queryset."
            )
        return None

    def _describe_await_misuse(self) -> str | None:
        if self._unawaited:
            return (
                f"the step {short_repr(self._unawaited[0])} was not awaited. Steps run one after the other: "
                "write `await` before each astep(), aeach(), asleep(), areceive() and await_for()."
            )
        if self._abandoned is not None:
            return (
                f"the wait for the step {short_repr(self._abandoned)} was cancelled, which doesn't stop its "
                "function. Put asyncio.timeout() inside that function, and catch StepFailed."
            )
        return None


def _may_be_transient(error: BaseException) -> bool:
    """Whether an error might not be raised again in the next attempt. A StepFailed always is."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(_may_be_transient, error.exceptions))
    return isinstance(error, Exception) and not isinstance(error, StepFailed)
