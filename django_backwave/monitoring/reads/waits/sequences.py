"""Reads why jobs in sequences wait. A sequence's *head* is the job whose turn it is. Queries are bounded."""

from collections.abc import Collection, Iterable
from datetime import datetime
from itertools import batched
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import OuterRef, QuerySet, Subquery

from django_backwave import conf
from django_backwave.base.durations import seconds_between
from django_backwave.core.states import GIVEN_UP, UNFINISHED, WAITING, JobState
from django_backwave.models import Job, JobSequence, SequenceEntry
from django_backwave.models.fields import timestamp_order
from django_backwave.models.job import STATE_LABELS
from django_backwave.monitoring.reads.waits import backdated
from django_backwave.monitoring.reads.waits.waiting_sample import WaitingJob, read_waiting_jobs
from django_backwave.reasons import Reason
from django_backwave.store import sequences
from django_backwave.store.common.sequence_rows import LEFT_STATES, row_id_for
from django_backwave.store.database.privileges import is_read_denied
from django_backwave.store.latches import queries
from django_backwave.store.operate import outdated_generations
from django_backwave.store.operate.pause import Pauses
from django_backwave.why_messages import build_reason

#: How many of the newest dead letters, per state, are searched for jobs that block a sequence.
MAX_DEAD_LETTERS = 10_000


class SequenceWait(NamedTuple):
    """A job that has been due for ``age`` seconds, but waits for ``head``, an earlier job of its sequence."""

    job_id: UUID
    queue: str
    name: str
    age: float
    head: Any

    def reason(self) -> Reason:
        """Return the ``Reason`` which says that the job has waited too long for the earlier job."""
        return build_reason("behind-sequence", name=self.name, job=str(self.head.job_id), seconds=self.age)

    def is_excused(self, at: datetime, paused: Pauses) -> bool:
        """Whether the wait is intended: the earlier job is scheduled for later, or either job is paused."""
        head = self.head
        if head.attempt == 0 and seconds_between(at, head.due_at) > 0:
            return True
        return any(job.queue in paused.queues or job.name in paused.names for job in (self, head))


def why_waiting(job: Job, at: datetime, *, using: str) -> list[Reason]:
    """Return a reason that names the earlier job of the sequence for which this job waits."""
    name = str(job.sequence)
    head = _read_current_entries([name], using).get(row_id_for(name))
    if head and head.job_id != job.pk:
        if head.state not in GIVEN_UP:
            wording = "after/sequence"
        elif is_key_held_by_successor(head.job_id, using=using) or _is_superseded(head.job_id, using):
            wording = "after-dead/sequence/key"
        else:
            wording = "after-dead/sequence"
        state = JobState(head.state).label
        return [build_reason(wording, count=1, job=str(head.job_id), name=head.name, state=state)]
    seconds = max(0.0, next_jobs_still_waiting([name], at, using=using).get(job.pk, 0.0))
    is_late = seconds > conf.threshold("max_standstill", None)
    return [build_reason("after-untold/late" if is_late else "after-untold", seconds=seconds)]


def is_key_held_by_successor(dead_letter_id: UUID, *, using: str) -> bool:
    """Whether a job with a dead letter's key waits behind it in its sequence.

    The key then prevents a requeue, and waiting doesn't help, because the other job can't start.
    """
    dead_letter = queries.jobs_by_id([dead_letter_id], using).values_list("queue", "key", "sequence").first()
    queue, key, sequence = dead_letter or (None, None, None)
    if key is None or sequence is None:
        return False
    unfinished = Job.objects.using(using).filter(queue=queue, key=key, state__in=UNFINISHED)
    return unfinished.filter(sequence=sequence).exists()


def _is_superseded(job_id: UUID, using: str) -> bool:
    newest = outdated_generations.find_outdated([job_id], using=using)
    return bool(outdated_generations.find_superseded(newest, using=using))


def find_waits(jobs: Iterable[WaitingJob], at: datetime, *, using: str) -> list[SequenceWait]:
    """Find the due ``jobs`` that wait for an earlier job of their sequence, unless that is a dead letter."""
    members = [(job, job.sequence) for job in jobs if job.sequence]
    heads = _read_current_entries({sequence for _, sequence in members}, using)
    return [
        SequenceWait(job.id, job.queue, job.name, age, head)
        for job, sequence in members
        if (head := heads.get(row_id_for(sequence)))
        and head.job_id != job.id
        and head.state not in GIVEN_UP
        and (age := backdated.seconds_waited(job.due_at, job.enqueued_at, at)) > 0
    ]


def sample_next_jobs(running: QuerySet[Any], *, limit: int, using: str) -> list[WaitingJob]:
    """Return the waiting jobs at the front of some sequences, which a crowd in their own queue can't hide.

    These are the sequences of the longest ``running`` jobs and of the oldest entries. One long sequence may
    own all of those entries, so the first sequences by id are added. Each source gives up to ``limit``.
    """
    if is_read_denied(JobSequence, using=using):
        return []
    rows = JobSequence.objects.using(using)
    if not (ids := set(rows.order_by("pk").values_list("pk", flat=True)[:limit])):
        return []
    oldest_entries = SequenceEntry.objects.using(using).order_by("pk")
    ids |= set(oldest_entries.values_list("sequence_id", flat=True)[:limit])
    started = running.filter(sequence__isnull=False, started_at__isnull=False).order_by("started_at")
    ids |= set(map(row_id_for, started.values_list("sequence", flat=True)[:limit]))
    job_ids = sequences.entries_in_order(OuterRef("pk"), using).values("job_id")
    found = []
    for batch in batched(ids, queries.BATCH_SIZE):
        pairs = rows.filter(pk__in=batch).values_list(Subquery(job_ids[:1]), Subquery(job_ids[1:2]))
        found += read_waiting_jobs([job_id for pair in pairs for job_id in pair if job_id], using=using)
    return found


def names_with_waiting_jobs(names: Iterable[str], *, using: str) -> list[str]:
    """Return those of these sequences in which a job waits, sorted."""
    waiting = sequences.entries_in_order(OuterRef("pk"), using).filter(state=WAITING).values("pk")
    rows = JobSequence.objects.using(using).values_list("name", Subquery(waiting[:1]))
    batches = batched(map(row_id_for, set(names)), queries.BATCH_SIZE)
    return sorted(name for ids in batches for name, entry_id in rows.filter(pk__in=ids) if entry_id)


def entries_behind_dead_letters(*, using: str, by: Collection[UUID] | None = None) -> Any:
    """Return the ``SequenceEntry`` rows of jobs that wait behind a dead letter, annotated with ``queue``.

    With ``by``, only the dead letters with these ids count.
    """
    names: list[str | None] = []
    if not is_read_denied(SequenceEntry, using=using) and SequenceEntry.objects.using(using).exists():
        jobs = Job.objects.using(using) if by is None else queries.jobs_by_id(by, using)
        newest: Any = jobs.order_by(timestamp_order("finished_at", descending=True))
        for state in sorted(GIVEN_UP):
            names += newest.filter(state=state.value).values_list("sequence", flat=True)[:MAX_DEAD_LETTERS]
    ids = {row_id_for(name) for name in names if name}
    return _entries_with_job_columns(using, "state", "queue").filter(sequence_id__in=ids, state=WAITING)


def next_jobs_still_waiting(names: Collection[str], at: datetime, *, using: str) -> dict[UUID, float]:
    """Return the jobs whose turn has come in these sequences, but that no worker has made ready yet.

    The result maps each job's id to the seconds that the job has waited for that.
    """
    heads = sequences.read_sequence_heads(map(row_id_for, names), using=using)
    entry_ids = {each.job_to_free: (each.first_entry, each.head_entry) for each in heads if each.job_to_free}
    entries = _entries_with_job_columns(using, "finished_at", "due_at", "enqueued_at")
    ages = {
        each.pk: backdated.seconds_waited(each.finished_at or each.due_at, each.enqueued_at, at)
        for each in entries.filter(pk__in=[pk for pair in entry_ids.values() for pk in pair])
        if each.due_at and each.enqueued_at  # a pruned job has no due time
    }
    # A job has waited since the previous job of its sequence ended, or since it came due if that is later.
    return {
        job_id: min((ages[pk] for pk in pair if pk in ages), default=0.0)
        for job_id, pair in entry_ids.items()
    }


def _read_current_entries(names: Collection[str], using: str) -> dict[UUID, Any]:
    """Map each sequence's id to the entry of the job whose turn it is, annotated with the job's columns."""
    heads = sequences.read_sequence_heads(map(row_id_for, names), using=using)
    entries = _entries_with_job_columns(using, "name", "queue", "state", "attempt", "due_at")
    found = entries.filter(pk__in=[head.head_entry for head in heads])
    return {
        entry.sequence_id: entry
        for entry in found
        if entry.state in STATE_LABELS and entry.state not in LEFT_STATES
    }


def _entries_with_job_columns(using: str, *columns: str) -> Any:
    """Annotate the entries with their job's columns. All are None if the job is gone, or unreadable."""
    job = Job.objects.using(using).filter(pk=OuterRef("job_id")).only(*columns).readable()
    of_job = {name: Subquery(job.values(name)) for name in columns}
    return SequenceEntry.objects.using(using).annotate(**of_job)
