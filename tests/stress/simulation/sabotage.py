"""Ways to break the system on purpose, one for each oracle: what watches must be seen to bite.

Each is a context in which something is wrong, and the database where it can be.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any
from unittest import mock

from django.db.models import QuerySet

from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core import outcome
from django_backwave.core.driver import driver
from django_backwave.core.protocol import SettleVerdict, StopReason
from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Job, Lease
from django_backwave.models.lease import LeaseQuerySet
from django_backwave.store import fence
from django_backwave.store.claim import claim
from django_backwave.store.common import settlements
from django_backwave.store.enqueue import enqueue
from django_backwave.store.maintenance import expire, lease_grace, retention
from django_backwave.store.operate import actions
from django_backwave.store.portable import settle as portable
from django_backwave.store.postgres.complete import _atomic_success_sql
from django_backwave.store.postgres.renew import _renew_sql
from django_backwave.store.postgres.settle import _settle_sql
from django_backwave.store.settle import atomic, settle
from tests.support.broken_fence import lease_filter_ignoring

type Broken = Callable[[], AbstractContextManager[Any]]


@dataclass(frozen=True)
class Sabotage:
    """What is broken; ``oracles``: those that may notice it first."""

    name: str
    oracles: tuple[str, ...]
    broken: Broken
    databases: tuple[str, ...] = ("sqlite", "postgres")
    # The seeds to begin with on SQLite and PostgreSQL, to save time: they noticed it when this was written.
    first: tuple[int, int] = (0, 0)


def _make_patcher(target: Any, name: str, new: Any) -> Broken:
    return lambda: mock.patch.object(target, name, new)


@contextmanager
def _remove_guard_conditions(*conditions: str) -> Iterator[None]:
    """Break the guard of PostgreSQL's own statements."""
    caches, guard = (_atomic_success_sql, _settle_sql, _renew_sql), fence.GUARD
    for condition in conditions:
        assert condition in guard
        guard = guard.replace(condition, "")
    with mock.patch.object(fence, "GUARD", guard):
        for cached in caches:
            cached.cache_clear()
        yield
    for cached in caches:
        cached.cache_clear()


def _batch_guard_sql_without_expiry(now_sql: str) -> str:
    return fence.batch_guard_sql(now_sql).replace(f"AND j.lease_expires_at > {now_sql}", "")


@contextmanager
def _allow_settle_after_lease_expiry() -> Iterator[None]:
    """Let PostgreSQL's settle write for leases that are over, and nothing else."""
    broken_fence = SimpleNamespace(batch_guard_sql=_batch_guard_sql_without_expiry)
    _settle_sql.cache_clear()
    with mock.patch("django_backwave.store.postgres.settle.fence", broken_fence):
        yield
    _settle_sql.cache_clear()


def _patch_job_updates(change: Callable[[dict[str, Any]], dict[str, Any]]) -> Broken:
    """Let every UPDATE of jobs through the ORM write something else."""
    real = QuerySet.update

    def update(self: QuerySet[Any], **values: Any) -> int:
        return real(self, **(change(values) if issubclass(self.model, Job) else values))

    return _make_patcher(QuerySet, "update", update)


def _omit_updated_columns(*names: str, when: str) -> Callable[[dict[str, Any]], dict[str, Any]]:
    def change(values: dict[str, Any]) -> dict[str, Any]:
        if when not in values:
            return values
        return {name: value for name, value in values.items() if name not in names}

    return change


def _write_without_fence(
    job_ids: Any, attempt: int, worker: str, values: Any, *, using: str, now: Any = None
) -> Any:
    return Lease.objects.using(using).of(job_ids).update(**values)


def _decide_without_counting_failure(what: Any, numbers: Any, **given: Any) -> Any:
    return outcome.decide(what, numbers, **given)._replace(failures=numbers.failures)


def _make_insert_drop_jobs(real: Any) -> Any:
    """An enqueue that says it has inserted."""

    def insert(job: Any, **given: Any) -> Any:
        return None if job.id.int % 3 == 0 else real(job, **given)

    return insert


def _record_stale_reports(real: Any) -> Any:
    """Write the history of reports that the fence has refused."""

    def unmatched(settlements: Any, *, worker: str, using: str, now: Any) -> Any:
        verdicts = real(settlements, worker=worker, using=using, now=now)
        rows = [
            Attempt(job_id=key.job_id, number=key.attempt, worker=worker, outcome="failed",
                    finished_at="2026-03-01T12:00:00Z")
            for key, verdict in verdicts.items() if verdict is SettleVerdict.STALE
        ]  # fmt: skip
        Attempt.objects.using(using).bulk_create(rows, ignore_conflicts=True)
        return verdicts

    return unmatched


def _force_completion_success(real: Any) -> Any:
    def complete(*given: Any, **named: Any) -> bool:
        real(*given, **named)
        return True

    return complete


def _make_sweep_rewrite_history(real: Any) -> Any:
    """A sweep that tidies up the history."""

    def expired(**given: Any) -> Any:
        found = real(**given)
        for each in found:
            past = Attempt.objects.using(given["using"]).filter(job_id=each.key.job_id)
            past.update(message="swept")
        return found

    return expired


def _delete_all_jobs(*, using: str, **_: Any) -> int:
    return Job.objects.using(using).all().delete()[0]


@contextmanager
def _allow_commit_without_lease() -> Iterator[None]:
    with (
        mock.patch.object(
            atomic, "_complete_or_raise_busy", _force_completion_success(atomic._complete_or_raise_busy)
        ),
        mock.patch.object(atomic, "_holds_lease_if_sqlite", return_value=True),
    ):
        yield


@contextmanager
def _disable_failure_counting() -> Iterator[None]:
    with (
        mock.patch.object(settlements, "decide", _decide_without_counting_failure),
        mock.patch.object(expire, "decide", _decide_without_counting_failure),
    ):
        yield


@contextmanager
def _disable_lease_expiry() -> Iterator[None]:
    with (
        mock.patch.object(expire, "expire", return_value=[]),
        mock.patch.object(expire, "expire_dead_worker", return_value=[]),
    ):
        yield


def _ignore_cancel_requests(real: Any) -> Any:
    def decide(lease: Any, what: Any, **given: Any) -> Any:
        lease.cancelled = False
        return real(lease, what, **given)

    return decide


def _ignore_pauses(self: Any, event: Any) -> list[Any]:
    self._pauses.known = True
    return []


def _is_lease_lost_now(switch: StopSwitch) -> bool:
    return switch.was_requested(StopReason.LEASE_LOST) or switch._clock() >= switch.lease_ends


def _raise_value_error(*_: Any, **__: Any) -> Any:
    raise ValueError("no such thing")


def _report_unwritten_as_applied(unmatched: Any, **_: Any) -> Any:
    return {settlement.key: SettleVerdict.APPLIED for settlement in unmatched}


SABOTAGES = [
    Sabotage(
        "the sweep takes leases that are live",
        ("one-live-lease",),
        _make_patcher(LeaseQuerySet, "expired", lambda self, _now: self.all()),
    ),
    Sabotage(
        "the guard does not ask whether the lease is live",
        ("one-live-lease", "provenance", "frozen"),
        lambda: _remove_guard_conditions("AND j.lease_expires_at > {now}"),
        ("postgres",),
        first=(0, 16),
    ),
    Sabotage(
        "the guard asks neither for the worker nor for the attempt",
        ("one-live-lease", "provenance", "stale", "verdict"),
        lambda: _remove_guard_conditions("AND j.worker = %(worker)s", "AND j.attempt = {attempt}"),
        ("postgres",),
        first=(0, 61),
    ),
    Sabotage(
        "settle does without the fence",
        ("provenance",),
        _make_patcher(
            portable,
            "fence",
            SimpleNamespace(
                write=_write_without_fence, find_attempts_with_lease=fence.find_attempts_with_lease
            ),
        ),
        ("sqlite",),
        first=(6, 0),
    ),
    Sabotage(
        "settle does not ask whether the lease is live",
        ("provenance",),
        _allow_settle_after_lease_expiry,
        ("postgres",),
        first=(0, 20),
    ),
    Sabotage(
        "the fence does not ask whether the lease is live",
        ("one-live-lease", "provenance"),
        _make_patcher(LeaseQuerySet, "filter", lease_filter_ignoring("lease_expires_at__gt")),
        ("sqlite",),
        first=(5, 0),
    ),
    Sabotage(
        "a worker notices no freeze",
        ("frozen",),
        _make_patcher(driver, "FROZEN_AFTER_HEARTBEATS", 1000.0),
        first=(28, 28),
    ),
    Sabotage(
        "a renewal makes a handler forget that it has seen its lease lost",
        ("given-up",),
        _make_patcher(StopSwitch, "lease_lost", property(_is_lease_lost_now)),
        first=(12, 0),
    ),
    Sabotage(
        "the sweep gives no grace", ("grace",), _make_patcher(lease_grace, "GRACE_SECONDS", 0.0), first=(7, 0)
    ),
    Sabotage(
        "a stale report leaves a trace",
        ("stale",),
        _make_patcher(
            settle, "_verdicts_for_unwritten", _record_stale_reports(settle._verdicts_for_unwritten)
        ),
        first=(14, 15),
    ),
    Sabotage(
        "every report is said to be applied",
        ("verdict",),
        _make_patcher(settle, "_verdicts_for_unwritten", _report_unwritten_as_applied),
        first=(7, 10),
    ),
    Sabotage(
        "a claim does not count",
        ("attempts",),
        _patch_job_updates(_omit_updated_columns("attempt", when="attempt")),
        ("sqlite",),
    ),
    Sabotage(
        "a requeue begins to count anew",
        ("attempts",),
        _patch_job_updates(lambda values: {**values, "attempt": 0} if "expires_at" in values else values),
        first=(11, 8),
    ),
    Sabotage(
        "a success can be sent back",
        ("legal-moves",),
        _make_patcher(actions, "_REQUEUEABLE", (*actions._REQUEUEABLE, JobState.SUCCEEDED.value)),
        first=(1, 6),
    ),
    Sabotage(
        "a cancel changes what has ended",
        ("terminal",),
        _make_patcher(actions, "UNFINISHED", frozenset(JobState)),
        first=(0, 11),
    ),
    Sabotage("failures are free", ("failures",), _disable_failure_counting, first=(1, 6)),
    Sabotage(
        "the sweep forgets that a cancel was requested",
        ("cancel",),
        _make_patcher(expire, "_decide_for_lease", _ignore_cancel_requests(expire._decide_for_lease)),
        first=(7, 6),
    ),
    Sabotage(
        "an atomic job commits in spite of the fence",
        ("ledger",),
        _allow_commit_without_lease,
        first=(95, 43),
    ),
    Sabotage("the pruning takes everything", ("lost",), _make_patcher(retention, "prune", _delete_all_jobs)),
    Sabotage(
        "an enqueue is forgotten",
        ("lost",),
        _make_patcher(enqueue, "insert_one", _make_insert_drop_jobs(enqueue.insert_one)),
        first=(9, 6),
    ),
    Sabotage(
        "the sweep tidies up the history",
        ("one-outcome",),
        _make_patcher(expire, "expire", _make_sweep_rewrite_history(expire.expire)),
        first=(7, 10),
    ),
    Sabotage(
        "the sweep takes every crash for a shutdown",
        ("shutdown",),
        _make_patcher(expire, "_unreported_outcome", lambda *_, **__: outcome.Released()),
    ),
    Sabotage("nobody sweeps", ("liveness",), _disable_lease_expiry, first=(1, 3)),
    Sabotage(
        "a worker believes in longer leases",
        ("belief",),
        _make_patcher(driver.Driver, "_lease_seconds", lambda *_: 100.0),
        first=(30, 64),
    ),
    Sabotage(
        "a worker hears of no pause",
        ("pause",),
        _make_patcher(driver.Driver, "_on_pauses_read", _ignore_pauses),
        first=(3, 3),
    ),
    Sabotage(
        "a worker never ends",
        ("exit",),
        _make_patcher(driver.Driver, "_may_exit", lambda *_, **__: False),
        first=(2, 2),
    ),
    Sabotage(
        "a worker never rests",
        ("runaway",),
        _make_patcher(driver.Driver, "next_wake_time", lambda _, now: now),
        first=(7, 7),
    ),
    Sabotage("a scan fails", ("error",), _make_patcher(claim, "scan", _raise_value_error)),
]
