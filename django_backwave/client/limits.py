"""``Limit``, its checks, and the lane of a job."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from django_backwave.client.keys import KeyFormat
from django_backwave.client.payload import checked_word, shown
from django_backwave.core import limits
from django_backwave.core.bounds import LIMIT_LENGTH, LONGEST_PERIOD, MOST_AT_ONCE, MOST_STARTS, TENANT_LENGTH
from django_backwave.core.jsontext import decode_json
from django_backwave.core.limits import Numbers
from django_backwave.core.policy import duration
from django_backwave.core.states import READY, WAITING
from django_backwave.exceptions import InvalidJob

if TYPE_CHECKING:
    from django_backwave.client.jobs import BackWaveTask


@dataclass(frozen=True, slots=True)
class Limit:
    """At most ``at_once`` jobs at a time, and ``starts`` starts in ``per`` seconds, over all workers.

    Jobs that name the same limit share it; the default name is the job's. With ``each``, a format of the
    job's arguments such as ``"tenant:{tenant_id}"``, the numbers count for each tenant.
    """

    name: str | None = None
    _: KW_ONLY
    at_once: int | None = None
    starts: int | None = None
    per: float | timedelta | None = None
    each: str | None = None

    def __post_init__(self) -> None:
        if self.name is not None:
            check_name(self.name)
        what = "Limit()" if self.name is None else f"Limit({self.name!r})"
        object.__setattr__(self, "per", checked_numbers(self.at_once, self.starts, self.per, what).per)
        as_format(self.each, f"each of {what}")


def check_name(name: Any) -> str:
    """Return a name that a limit can have. Raises InvalidJob."""
    remedy = 'For example: Limit("crm", at_once=5).'
    text = checked_word(name, "The name of a limit", LIMIT_LENGTH, remedy)
    if "/" in text or text != text.strip() or not text.isprintable():
        raise InvalidJob(
            f'The name of a limit must have no "/", outer spaces or line breaks, got {shown(name)}. {remedy}'
        )
    return text


def check_tenant(who: Any, what: str) -> str:
    """Return what ``each`` or ``turns`` made of a job's arguments. Raises InvalidJob."""
    return checked_word(who, what, TENANT_LENGTH, "Name the tenant by its id.")


def checked_numbers(at_once: Any, starts: Any, per: Any, what: str, *, fewest: int = 1) -> Numbers:
    """Return numbers that a limit can have. Raises InvalidJob."""
    for name, value, least, most in (
        ("at_once", at_once, fewest, MOST_AT_ONCE),
        ("starts", starts, 1, MOST_STARTS),
    ):
        if value is not None and (type(value) is not int or not least <= value <= most):
            advice = " To stop jobs, pause their name." if value == 0 else ""
            raise InvalidJob(
                f"{name} of {what} must be a whole number from {least} to {most:,}, "
                f"got {shown(value)}.{advice}"
            )
    if (starts is None) != (per is None):
        raise InvalidJob(f"{what} needs both starts and per, or neither. For example: starts=100, per=60.")
    seconds = duration(per, least=0.001)
    if per is not None and (seconds is None or seconds > LONGEST_PERIOD):
        raise InvalidJob(
            f"per of {what} must be seconds or a timedelta, from 1 ms to 31 days, got {shown(per)}."
        )
    return Numbers(at_once, starts, seconds)


def as_limit(value: Any, what: str) -> Limit | None:
    """Return the option ``limit``. Raises InvalidJob."""
    if value is not None and not isinstance(value, Limit):
        raise InvalidJob(f"{what} must be one Limit, got {shown(value)}. For example: Limit(at_once=5).")
    return value


def as_format(value: Any, what: str) -> str | None:
    """Return the option ``each`` or ``turns``. Raises InvalidJob."""
    if value is not None and not (isinstance(value, str) and KeyFormat(value).names(what, is_key=False)):
        raise InvalidJob(
            f'{what} must be a format of the arguments, such as "tenant:{{tenant_id}}", got {shown(value)}.'
        )
    return value


def completed(task: BackWaveTask) -> Limit | None:
    """Return a new task's limit with its name; turns alone get one without numbers. Raises InvalidJob."""
    limit = task.limit or (Limit() if task.turns else None)
    if limit is None:
        return None
    if limit.each and task.turns:
        raise InvalidJob(
            f"{task.module_path} has turns, but with each= tenants take turns already. Leave out turns."
        )
    if text := limit.each or task.turns:
        KeyFormat(text).check(task, "each" if limit.each else "turns")
    return limit if limit.name else replace(limit, name=task.job_name)


def declared(tasks: Iterable[BackWaveTask]) -> dict[str, tuple[bool, Numbers]]:
    """Return the limits of tasks by name. Raises InvalidJob if two with one name differ."""
    found, where = dict[str, tuple[bool, Numbers]](), dict[str, str]()
    for task in tasks:
        if (limit := task.limit) and limit.name:
            rule = bool(limit.each), Numbers(limit.at_once, limit.starts, duration(limit.per))
            first = where.setdefault(limit.name, task.module_path)
            if found.setdefault(limit.name, rule) != rule:
                raise InvalidJob(
                    f"The limit {limit.name!r} has different numbers or each= at {first} "
                    f"and at {task.module_path}."
                )
    return found


def fields_of(task: BackWaveTask, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return where a new job waits, as ``NewJob`` takes it. Lanes hold only jobs that are due."""
    if task.limit is None:
        return {}
    lane = _lane(task, task.limit, args, kwargs)  # also for a child, so that wrong arguments are refused now
    return {} if task.after else {"lane": lane, "state": READY if task.run_after else WAITING}


def lane_of_stored(task: BackWaveTask, payload: str) -> str:
    """Return the lane of a limited job's row. Jobs whose arguments name no tenant share one."""
    limit = task.limit or Limit()
    try:
        return _lane(task, limit, **decode_json(payload))
    except (TypeError, ValueError, RecursionError):
        return limits.lane_of(limit.name or "")


def _lane(task: BackWaveTask, limit: Limit, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    text = limit.each or task.turns
    who = (
        check_tenant(KeyFormat(text)(task, args, kwargs, "lane"), f"The lane of {task.module_path}")
        if text
        else ""
    )
    return limits.lane_of(limit.name or "", who)
