"""Reads how schedules are doing, for the admin, the status command, the doctor and ``why``."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from functools import cached_property

from django.db.models import Q
from django.db.models.functions import Lower

from django_backwave.conf import jobs_database
from django_backwave.core.schedules import CODE, LATE, STORED, Row, Rule, key_of
from django_backwave.core.states import UNFINISHED
from django_backwave.durations import seconds_between
from django_backwave.exceptions import InvalidSchedule
from django_backwave.instants import to_utc
from django_backwave.models import Job, Schedule, Worker
from django_backwave.models.fields import by_instant
from django_backwave.models.job import JSON_COLUMNS, STATE_LABELS
from django_backwave.reasons import Reason, reason
from django_backwave.rules import stored_rule
from django_backwave.store.database import clock
from django_backwave.store.reads import monitor, why
from django_backwave.store.schedules import by_ids, rows_of

#: The most stored schedules that a status lists, besides as many failing ones.
MOST_STORED = 100


class Condition(StrEnum):
    """How a schedule is doing. The first that applies counts."""

    RETIRED = "not in this code"
    UNSEEN = "seen by no worker"
    PAUSED = "paused"
    FAILING = "failing"
    UNKNOWN_JOB = "no worker knows this job"
    LATE = "late"
    DISPUTED = "workers disagree"
    ON_TIME = "on time"


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """One schedule. ``late_by``: the seconds for which an occurrence has been waiting."""

    row: Row
    condition: Condition
    served: bool
    late_by: float
    at: datetime
    other_times: tuple[str, ...] = ()  # that live workers declare, each with a host, if they disagree

    @property
    def is_active(self) -> bool:
        """Whether it should make jobs."""
        return self.condition not in (Condition.RETIRED, Condition.PAUSED)

    @property
    def rule(self) -> Rule | None:
        """The rule in force, or None if it can't be read."""
        with suppress(InvalidSchedule):
            return stored_rule(self.row.in_force)
        return None

    def upcoming(self, count: int) -> list[datetime]:
        """Return the next occurrences that will get jobs."""
        with suppress(OverflowError, ValueError):  # a date that was edited by hand
            if self.rule and self.is_active:
                return self.rule.upcoming(max(self.at, self.row.done_until), count)
        return []

    def lateness(self) -> Reason:
        """Say since when it has been failing, or due."""
        if self.condition is Condition.FAILING:
            return reason("schedule-failing", name=self.row.name, error=self.row.error, seconds=self.late_by)
        return reason("schedule-late", name=self.row.name, seconds=self.late_by)

    def dispute(self) -> Reason:
        """Say that workers declare different times."""
        return reason(
            "schedule-disputed", name=self.row.name, rule=self.row.rule, others=list(self.other_times)
        )

    def unserved(self) -> Reason:
        """Say that no live worker can enqueue it."""
        wording = "schedule-unserved/stored" if self.row.is_stored else "schedule-unserved"
        return reason(wording, name=self.row.name, job_name=self.row.job_name)


class Survey:
    """The schedules at one instant. ``declared``: the rules of this process's code, by id."""

    def __init__(self, declared: Mapping[str, Rule], *, using: str, now: datetime | None = None) -> None:
        self._declared, self._using, self.at = declared, using, clock.read(using, now)
        self._rows = Schedule.objects.using(using).readable()

    def find(self, ids: list[str]) -> list[Status]:
        """Return those of the schedules that have a row or are declared."""
        return self._statuses(rows_of(by_ids(ids, using=self._using)), ids)

    def page(self, *, after: str, search: str, size: int) -> list[Status]:
        """Return schedules in the order of their ids."""
        rows = self._rows.annotate(name=Lower("pk"), job=Lower("job_name")).order_by("pk")
        text = search.lower()
        rows = rows.filter(Q(pk__contains=search) | Q(name__contains=text) | Q(job__contains=text))
        ids = [id for id in self._declared if id > after and text in id.lower()]
        return self._statuses(rows_of(rows.filter(pk__gt=after)[:size]), ids)[:size]

    def most_urgent(self) -> list[Status]:
        """Return all of code's schedules, and the stored ones that come due first or fail."""
        stored = self._rows.filter(job_name__isnull=False)
        rows = {
            row.id: row
            for part in (
                self._rows.filter(pk__gte=CODE, pk__lt=STORED),
                stored.order_by(by_instant("next_at"))[:MOST_STORED],
                stored.filter(failed_at__isnull=False).order_by(by_instant("failed_at"))[:MOST_STORED],
            )
            for row in rows_of(part)
        }
        return self._statuses(list(rows.values()), list(self._declared))

    def reasons(self, status: Status) -> Iterator[Reason]:
        """Say why a schedule makes no job now."""
        row = status.row
        if row.paused_at:
            wording = "schedule-paused/by" if row.paused_by else "schedule-paused"
            seconds = seconds_between(row.paused_at, self.at)
            yield reason(wording, name=row.name, actor=row.paused_by or None, seconds=seconds)
        if not self._workers and status.condition is not Condition.RETIRED:
            yield reason("no-worker")
        elif not status.served:
            yield status.unserved()
        if status.condition is Condition.FAILING or status.late_by >= why.SOON:
            yield status.lateness()
        if status.other_times:
            yield status.dispute()
        yield from self._job_in_the_way(row)
        for occurrence in status.upcoming(1):
            yield reason("schedule-next", until=occurrence, seconds=seconds_between(self.at, occurrence))

    def _job_in_the_way(self, row: Row) -> Iterator[Reason]:
        jobs = Job.objects.using(self._using).filter(
            pk__in=[row.job_id], key__isnull=False, state__in=STATE_LABELS
        )
        for job in jobs.defer("cause", *JSON_COLUMNS).readable():
            if job.key != key_of(row.id) and row.last_at and to_utc(job.enqueued_at) < row.last_at:
                yield reason("schedule-blocked/key", job=str(job.pk))
            elif job.key == key_of(row.id) and job.state in UNFINISHED:
                yield reason("schedule-blocked", job=str(job.pk))
            else:
                continue
            yield from why.reasons_of(job, self.at, using=self._using)

    @cached_property
    def _workers(self) -> list[Worker]:
        return monitor.live_workers(using=self._using, now=self.at)

    @cached_property
    def _served(self) -> tuple[set[str], set[str]]:
        """The declared ids and the job names of the live workers that look at schedules."""
        keepers = [each for each in self._workers if each.schedules is not None]
        ids = {id for each in keepers for id in each.schedules}
        return ids, {name for each in keepers for name in each.names}

    def _statuses(self, rows: list[Row], ids: list[str]) -> list[Status]:
        """Judge rows, and add the declared schedules among the ids that have none."""
        found = {row.id: self._status(row, seen=True) for row in rows}
        if self._using == jobs_database():  # no other database ever gets their rows
            for id in (self._declared.keys() & ids) - found.keys():
                found[id] = self._status(Row.new(id, self._declared[id], self.at), seen=False)
        return [found[id] for id in sorted(found)]

    def _status(self, row: Row, *, seen: bool) -> Status:
        ids, names = self._served
        served = row.job_name in names if row.is_stored else row.id in ids
        retired = not (row.is_stored or served or row.id in self._declared)
        due_at = self.at if retired or row.paused_at else min(row.failed_at or row.next_at, self.at)
        others = self._other_times(row)
        applies = {
            Condition.RETIRED: retired,
            Condition.UNSEEN: not seen,
            Condition.PAUSED: row.paused_at,
            Condition.FAILING: row.failed_at,
            Condition.UNKNOWN_JOB: row.is_stored and names and not served,
            Condition.LATE: self.at - due_at >= LATE,
            Condition.DISPUTED: others,
        }
        condition = next((each for each in applies if applies[each]), Condition.ON_TIME)
        late_by = seconds_between(due_at, self.at)
        return Status(
            row=row, condition=condition, served=served, late_by=late_by, at=self.at, other_times=others
        )

    def _other_times(self, row: Row) -> tuple[str, ...]:
        workers = self._workers if row.is_disputed(self.at) and not row.override else []
        hosts = {rule: each.host for each in workers if (rule := each.rule_of(row.id)) and rule != row.rule}
        return tuple(f"{rule} on {hosts[rule]}" for rule in sorted(hosts)[: why.MOST_NAMED])
