"""Steps: what a job has done so far, so that its next attempt goes on from there."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from types import MappingProxyType
from typing import Any, Literal, NamedTuple, Self

from django_backwave.core.bounds import MARK_LENGTH

#: The most steps that one job keeps, and the most bytes of their results. Each waking reads them all.
MOST_STEPS, MOST_BYTES = 1000, 4 * 2**20

#: The most events that a job has not received yet.
MOST_EVENTS = 1000

#: Precedes a step's name in its mark, and so keeps it apart from the names of ``once()``.
PREFIX = "/"

STEP_LENGTH = MARK_LENGTH - len(PREFIX)


class Kind(StrEnum):
    """The method of the context that has made a step."""

    STEP = "step"
    SLEEP = "sleep"
    RECEIVE = "receive"


class StepRecord(NamedTuple):
    """A step as its mark has it. One that is ``done`` has a ``result`` (JSON text) or an ``error``.

    ``detail`` may have:

    - ``deleted``: the places of the rows among the job's arguments that its steps have deleted so far;
    - ``typed``: its result has tags;
    - ``call``: hashes of the function's arguments;
    - ``causes``: the classes of its error; ``words``: what ``steps=`` had when it failed, or began to wait;
    - ``after_error``: it has run while the handler handled an error that no retry follows;
    - ``max_attempts``: the job's own number, while the job's row may have that of the step;
    - ``events``: the names that a receive waits for, if there are several; ``event``: the one that came.
    """

    name: str
    kind: str
    begun_at: datetime
    done: bool = False
    result: str | None = None
    error: str | None = None
    until: datetime | None = None  # the end of a wait
    detail: Mapping[str, Any] = MappingProxyType({})

    def noting(self, **detail: Any) -> Self:
        """Return the step with more in its ``detail``."""
        return self._replace(detail={**self.detail, **detail})

    @property
    def events(self) -> list[str]:
        """The names of the events that a receive waits for."""
        return list(self.detail.get("events") or [word_of(self.name)])

    def may_await(self, name: str) -> bool:
        """Whether a receive is for an event, or a deploy may have made it one for that since."""
        return name in self.events or name not in self.detail.get("words", ())

    @property
    def event(self) -> str | None:
        """The name of the event that a receive has got."""
        has_one = self.kind == Kind.RECEIVE and self.done and self.error is None
        return self.detail.get("event", word_of(self.name)) if has_one else None


@dataclass(frozen=True, slots=True, kw_only=True)
class StepInfo:
    """A step of a job, as it stood when it was read.

    ``result`` is JSON, with tags as in a result's ``args``. ``event``: which one a receive has got.
    ``until``: the end of a wait.
    """

    name: str
    kind: str
    state: Literal["done", "failed", "timed_out", "waiting", "unfinished"]
    begun_at: datetime
    done_at: datetime | None
    until: datetime | None
    result: Any
    event: str | None
    error: str | None


#: Follows the kind of a finished step that 0.3 would misread. Its workers then hand the job back.
NEWER = "+"


def kind_of(stored: str) -> str:
    """Return the kind in a mark."""
    return stored.removesuffix(NEWER)


def name_of_class(kind: type) -> str:
    """Return how a mark names an exception's class. It may move within its package, but not out of it."""
    return f"{kind.__module__.partition('.')[0]}.{kind.__qualname__}"


def causes_of(error: BaseException) -> list[str]:
    """Return the classes of an error, of those that it was raised from or groups, and their bases."""
    names, seen, left = dict[str, None](), set[int](), [error]
    while left and len(seen) < 100:
        if id(each := left.pop()) not in seen:
            seen.add(id(each))
            names |= dict.fromkeys(map(name_of_class, type(each).__mro__[:-1]))
            left += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
            left += [] if each.__cause__ is None else [each.__cause__]
    return list(names)


def without_suffix(name: str) -> str:
    """Return a step's name for those who may not see payloads: a suffix is often an address or an id."""
    return name if name == word_of(name) else f"{word_of(name)}:…"


def word_of(name: str) -> str:
    """Return the part of a step's name that ``steps=`` declares, and that names the event of a receive."""
    return name.partition(":")[0]
