"""Reads the status of outgoing messages, for monitoring. Each query reads a limited number of rows."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from uuid import UUID

from django_backwave.amqp.store import message_sequences as outgoing
from django_backwave.base.durations import seconds_between
from django_backwave.core.bridge import DELIVER, FLUSH, MESSAGES, PUBLISH, RECEIVE, SEQUENCE
from django_backwave.core.outcome import short_class_name
from django_backwave.core.states import UNFINISHED, JobState
from django_backwave.models import Job, Outgoing, Worker
from django_backwave.models.fields import timestamp_order
from django_backwave.reasons import Reason
from django_backwave.store.common.pending_jobs import ready_jobs
from django_backwave.store.common.random_rows import rows_from_random_id
from django_backwave.store.database import clock
from django_backwave.store.reads import generations, tally
from django_backwave.store.reads.failures import last_error_class_subquery
from django_backwave.store.reads.queues import MAX_COUNT, count_up_to
from django_backwave.why_messages import build_reason

MAX_ROWS_PER_READ = 1_000

#: The most queries in one search for message sequences that have no job to send them.
MAX_READS_PER_SEARCH = 10

#: The most stuck sequences that are listed.
MAX_LISTED_STUCK = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class OldestUnsent:
    """The age in seconds of the oldest unsent message or delivery, and the job that will send it."""

    age: float
    job_id: UUID | None


@dataclass(frozen=True, slots=True, kw_only=True)
class StuckSequence:
    """A sequence whose first message failed at its last try."""

    sequence: str
    age: float
    error: str


@dataclass(frozen=True, slots=True, kw_only=True)
class MessagesStatus:
    """The metrics about messages that ``backwave_status`` shows.

    ``dead_lettered`` has counts by job name and then by error class. ``copies`` has the counts of skipped
    duplicates by broker queue.
    """

    in_sequences: int
    oldest_age: float | None
    link_away_for: float | None
    stuck: list[StuckSequence]
    dead_lettered: dict[str, dict[str, int]]
    copies: dict[str, dict[str, int]]


def status(workers: Sequence[Worker], at: datetime, *, any_dead: bool, using: str) -> MessagesStatus:
    """Return the status of messages. Dead letters are counted only if ``any_dead`` is true."""
    unsent = oldest_unsent(at, using=using)
    rows = Outgoing.objects.using(using).order_by("pk")
    stuck = (
        [_to_stuck_sequence(row, at) for row in _oldest_outgoing_rows(using) if row.refusal] if unsent else []
    )
    return MessagesStatus(
        in_sequences=count_up_to(rows, MAX_COUNT).value if unsent else 0,
        oldest_age=unsent.age if unsent else None,
        link_away_for=broker_outage_seconds(workers, at),
        stuck=stuck[:MAX_LISTED_STUCK],
        dead_lettered=_count_dead_letters(using) if any_dead else {},
        copies=tally.duplicate_message_counts(using=using),
    )


def oldest_ready_job(queue: str, name: str, at: datetime, *, using: str) -> OldestUnsent | None:
    """Return the oldest ready job with this name, which must be that of a built-in job.

    In a long queue, both the first and the last jobs by due time are read: an old job that was postponed is
    at the end.
    """
    found = []
    ready = ready_jobs(using).filter(queue=queue, priority=0)
    for descending in (False, True):
        jobs = ready.order_by(timestamp_order("due_at", descending=descending))
        rows = jobs.values_list("pk", "name", "enqueued_at")[:MAX_ROWS_PER_READ]
        found += [
            OldestUnsent(age=_age_in_seconds(since, at), job_id=pk)
            for pk, job_name, since in rows
            if job_name == name
        ]
        if len(rows) < MAX_ROWS_PER_READ:
            break
    return max(found, key=lambda each: each.age, default=None)


def oldest_unsent(at: datetime, *, using: str) -> OldestUnsent | None:
    """Return the oldest unsent message."""
    found = oldest_ready_job(MESSAGES, PUBLISH, at, using=using)
    for row in _oldest_outgoing_rows(using, 1):
        if _age_in_seconds(row.created_at, at) > (found.age if found else -1):
            flush = generations.newest_unfinished(MESSAGES, SEQUENCE + row.sequence, using=using)
            return OldestUnsent(age=_age_in_seconds(row.created_at, at), job_id=flush.pk if flush else None)
    return found


def broker_outage_seconds(workers: Sequence[Worker], at: datetime) -> float | None:
    """Return for how many seconds no worker of the queue ``messages`` has reached RabbitMQ, or None."""
    since = [each.link_away_since for each in workers if each.serves(MESSAGES) and PUBLISH in each.names]
    return min(_age_in_seconds(each, at) for each in since) if since and all(since) else None


def why_unsent(job: Job, workers: Sequence[Worker], at: datetime, *, using: str) -> Iterator[Reason]:
    """Yield the reasons why a job has not sent its messages: a RabbitMQ outage, or a stuck sequence."""
    if (seconds := broker_outage_seconds(workers, at)) is not None:
        yield build_reason("link-away", seconds=seconds)
    if job.name == FLUSH:
        row = outgoing.first_message((job.key or "").removeprefix(SEQUENCE), using=using)
        if row is not None and row.refusal:
            yield stuck_sequence_reason(_to_stuck_sequence(row, at))


def _to_stuck_sequence(row: Outgoing, at: datetime) -> StuckSequence:
    return StuckSequence(sequence=row.sequence, age=_age_in_seconds(row.created_at, at), error=row.error)


def stuck_sequence_reason(stuck: StuckSequence) -> Reason:
    """Return the ``Reason`` that explains a stuck sequence."""
    return build_reason("sequence-stuck", sequence=stuck.sequence, error=stuck.error, seconds=stuck.age)


def find_sequences_without_job(older_than: float, *, after: str, using: str) -> tuple[list[str], str]:
    """Return the names of the sequences that have old messages but no unfinished job to send them.

    The search starts after the sequence named ``after``. The second result is where to start the next search.
    """
    found: list[str] = []
    for _ in range(MAX_READS_PER_SEARCH):
        rows = Outgoing.objects.using(using).filter(sequence__gt=after).order_by("sequence", "pk")
        seen = list(
            rows.only("sequence").readable().values_list("sequence", "created_at")[:MAX_ROWS_PER_READ]
        )
        if seen:
            at = clock.read(using)
            keys = {
                SEQUENCE + sequence for sequence, since in seen if _age_in_seconds(since, at) > older_than
            }
            jobs = Job.objects.using(using).filter(queue=MESSAGES, key__in=keys, state__in=UNFINISHED)
            found += (key.removeprefix(SEQUENCE) for key in keys - set(jobs.values_list("key", flat=True)))
        if len(seen) < MAX_ROWS_PER_READ:
            return found, ""
        after = seen[-1][0]
    return found, after


def pick_random_sequence(*, using: str) -> str:
    """Return the sequence of a random unsent message, or "" if there is none."""
    rows = rows_from_random_id(Outgoing.objects.using(using).only("sequence").readable())
    return rows.values_list("sequence", flat=True).first() or ""


def _oldest_outgoing_rows(using: str, limit: int = MAX_ROWS_PER_READ) -> Sequence[Outgoing]:
    return list(Outgoing.objects.using(using).order_by("pk").defer("message")[:limit])


def _count_dead_letters(using: str) -> dict[str, dict[str, int]]:
    """Count the built-in message and delivery jobs among the newest dead letters, by name and error."""
    dead = Job.objects.using(using).filter(state=JobState.DEAD_LETTERED.value).order_by("-finished_at")
    found: dict[str, Counter[str]] = {}
    for name, path in dead.values_list("name", last_error_class_subquery())[:MAX_ROWS_PER_READ]:
        if name.startswith((PUBLISH, RECEIVE, DELIVER)):
            found.setdefault(name, Counter())[short_class_name(path or "")] += 1
    return {name: dict(errors.most_common()) for name, errors in sorted(found.items())}


def _age_in_seconds(since: datetime | None, at: datetime) -> float:
    return 0.0 if since is None else max(0.0, seconds_between(since, at))
