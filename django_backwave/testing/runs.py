"""The results and errors of ``run_jobs``."""

from asyncio import CancelledError
from collections.abc import Sequence
from dataclasses import dataclass, field

from django_backwave.amqp.incoming import Message
from django_backwave.client.results import JobResult
from django_backwave.core.outcome import Failed, Outcome, TimedOut, Unroutable
from django_backwave.exceptions import GiveUp, Retry, Stopped
from django_backwave.worker.running.errors import alone

#: These count as a handler's failure, like every Exception. Others, such as Ctrl-C, end the test.
_OF_HANDLERS = (Exception, BaseExceptionGroup, CancelledError, GeneratorExit, Stopped, SystemExit)


class RunError(AssertionError):
    """Jobs could not be run to an end: they bring up each other forever, or nothing can run one of them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """One attempt that ``run_jobs`` has made.

    ``result`` is the job as it stood afterwards. ``outcome`` is what the store has written of the attempt:
    "succeeded", "failed", "snoozed", "cancelled", "released", "timed_out" or "unroutable"; "stale" if the
    fence has refused it. ``attempt`` is its number, ``error`` what the handler raised. ``messages``
    are those that it has sent, and ``log`` is what it has logged, whatever ``BACKWAVE["LOGS"]`` says.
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


def raise_if_meant_for_others(run: Run) -> None:
    """Raise KeyboardInterrupt, and what test frameworks end a test with: no handler's failure is meant."""
    if run.error is not None and not isinstance(run.error, _OF_HANDLERS):
        raise run.error


def raise_if_wrong(run: Run, reported: Outcome, caught: Sequence[BaseException]) -> None:
    """Raise what the handler raised, if it did not mean to; RunError if it could not run, or not in time.

    ``caught``: the errors of steps, which the handler has got as StepFailed.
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
        if error is not None and not isinstance(alone(error), GiveUp | Retry):
            raise error
