"""The results and errors of ``run_jobs``."""

from asyncio import CancelledError
from collections.abc import Sequence
from dataclasses import dataclass, field

from django_backwave.amqp.incoming import Message
from django_backwave.client.results import JobResult
from django_backwave.core.outcome import Failed, Outcome, TimedOut, Unroutable
from django_backwave.exceptions import GiveUp, Retry, Stopped
from django_backwave.worker.running.errors import unwrap_group

#: These exceptions count as a handler's failure. Others, such as KeyboardInterrupt, end the test.
_HANDLER_FAILURES = (Exception, BaseExceptionGroup, CancelledError, GeneratorExit, Stopped, SystemExit)


class RunError(AssertionError):
    """``run_jobs`` could not finish: jobs enqueue each other forever, or a job is unroutable or timed out."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """One attempt that ``run_jobs`` has made.

    Attributes:
        result: The JobResult after the attempt.
        outcome: The recorded outcome, which is "succeeded", "failed", "snoozed", "cancelled", "released",
            "timed_out" or "unroutable". It is "stale" if the fence refused the write.
        attempt: The attempt's number.
        error: What the handler raised, or None.
        messages: The messages that the handler sent.
        log: What the handler logged, regardless of ``BACKWAVE["LOGS"]``.
    """

    result: JobResult
    outcome: str
    attempt: int
    error: BaseException | None = None
    messages: tuple[Message, ...] = ()
    log: str = field(default="", repr=False)

    @property
    def name(self) -> str:
        """The module path of the handler."""
        return self.result.task.module_path


def reraise_if_test_must_stop(run: Run) -> None:
    """Re-raise exceptions that are meant to end the test, such as KeyboardInterrupt or ``pytest.skip()``."""
    if run.error is not None and not isinstance(run.error, _HANDLER_FAILURES):
        raise run.error


def raise_unexpected_errors(run: Run, reported: Outcome, caught: Sequence[BaseException]) -> None:
    """Re-raise a handler's error, except GiveUp and Retry. Raise RunError for an unroutable or timed-out job.

    ``caught`` has the errors of failed steps that the handler caught as StepFailed. These are re-raised too,
    so that a test doesn't miss a bug in a step.
    """
    who = f"{run.name} (job {run.result.id}, attempt {run.attempt})"
    match reported:
        case Unroutable(reason):
            raise RunError(
                f"No worker could run {who}: {reason}. Workers import `jobs` and `tasks` of the installed "
                'apps, and the modules in BACKWAVE["MODULES"].'
            )
        case TimedOut(info):
            raise RunError(f"{who} was timed out: {info.message}.") from run.error
        case Failed(info) if run.error is None:
            raise RunError(f"{who} failed: {info.class_path}: {info.message}")
    for error in (*caught, run.error):
        if error is not None and not isinstance(unwrap_group(error), GiveUp | Retry):
            raise error
