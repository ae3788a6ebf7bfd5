"""What all steps of one attempt share: their marks, and the way in which one of them ends the attempt.

Only a result or StepFailed reaches the handler. Anything else that happens in a step ends the attempt, and
the handler is left by Suspended. Catching that changes nothing: no further step runs, and the attempt ends in
the same way.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, NoReturn

from django.db import DatabaseError, InterfaceError

from django_backwave.client.jobs import BackWaveTask
from django_backwave.core.outcome import (
    HELD_BACK_CAUSE,
    Outcome,
    Unroutable,
)
from django_backwave.core.protocol import StopReason
from django_backwave.core.steps import StepRecord
from django_backwave.exceptions import (
    InvalidStep,
    Retry,
    Snooze,
    Stopped,
    Suspended,
)
from django_backwave.features.steps import values
from django_backwave.features.steps.marks import StepMarks
from django_backwave.store.database.errors import is_outage, one_line
from django_backwave.store.settle.atomic import LeaseGone
from django_backwave.worker.database import outages
from django_backwave.worker.running.errors import storable
from django_backwave.worker.running.state import AttemptState


class Ending(NamedTuple):
    """How a step has ended the attempt.

    Hooks see the ``error``. Without an ``outcome``, the error also decides the attempt's outcome.
    """

    error: BaseException
    outcome: Outcome | None = None


class Course:
    """How far an attempt has come in its steps."""

    def __init__(self, attempt: AttemptState, task: BackWaveTask) -> None:
        self.attempt, self.task = attempt, task
        self.marks = StepMarks(attempt)
        self.inside: str | None = None  # the step that is under way
        self.coroutine: asyncio.Task[Any] | None = None  # the task of an async handler
        self.ending: Ending | None = None

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Surround our own statements. Their errors are no step's failure, whatever ``retry_on`` says."""
        try:
            yield
        except LeaseGone:
            self.attempt.switch.request_stop(StopReason.LEASE_LOST)
            self.end(Stopped(StopReason.LEASE_LOST))
        except (DatabaseError, InterfaceError) as error:
            if not is_outage(error):
                raise
            outages.met_by_handler(error, self.attempt.using)
            again = Retry(1, f"the step {self.inside!r} could not be recorded: {one_line(error)}")
            again.__cause__ = error
            self.end(again)

    def refuse(self, text: str) -> NoReturn:
        """Dead-letter the job for a misused step."""
        self.end(InvalidStep(text))

    def hold_back(self, why: str) -> NoReturn:
        """Leave the job to other code. ``why`` continues "it has recorded the step"."""
        self.end(Snooze(1), Unroutable(storable(HELD_BACK_CAUSE + why)))

    def end(self, error: BaseException, outcome: Outcome | None = None) -> NoReturn:
        """Leave the handler. The first ending counts."""
        if self.ending is None:
            self.ending = Ending(error, outcome)
        raise Suspended from None


def with_result(step: StepRecord, text: str) -> StepRecord:
    """Return a step as done, with a result as it is stored."""
    return (step.noting(typed=True) if values.is_typed(text) else step)._replace(done=True, result=text)


def note(error: BaseException, text: str) -> None:
    """Add a line to the traceback of an error."""
    with suppress(AttributeError, TypeError):  # a frozen dataclass may be an exception
        error.add_note(text)
