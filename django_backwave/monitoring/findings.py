"""What each rule of ``rules.py`` finds in the figures."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice
from typing import Any, NamedTuple
from uuid import UUID

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave import conf
from django_backwave.amqp import receivers
from django_backwave.base.durations import seconds_between
from django_backwave.base.why_messages import for_sqlite, reason, visible
from django_backwave.client import discovery
from django_backwave.core.bridge import MESSAGES, OUTBOX
from django_backwave.core.states import CANCELLED, GIVEN_UP, RUNNING
from django_backwave.core.tally import Span
from django_backwave.features.schedules.declared import declared_rules
from django_backwave.features.schedules.reads import Condition, Status
from django_backwave.models import Job
from django_backwave.monitoring.reads import limits, locks, stuck_children, wait_verdicts
from django_backwave.monitoring.reads.key_waits import KeyWait
from django_backwave.monitoring.reads.lane_waits import Cause, Wait
from django_backwave.monitoring.reads.metrics import MOST_READ, Figures
from django_backwave.monitoring.reads.sequences import SequenceWait
from django_backwave.reasons import Reason
from django_backwave.store.database.locking import has_row_locks
from django_backwave.store.reads import tally
from django_backwave.store.reads.failures import failed_with, is_class_name
from django_backwave.store.reads.pauses import MOST_NAMED, all_paused
from django_backwave.store.reads.queues import MOST, Number

#: The lines about failed jobs for which the rest of their workflows is counted.
MOST_COUNTED = 10

#: A job is failing from this many equal errors in an hour, if none succeeded in so many minutes of them.
FAILURES, WITHOUT_SUCCESS = 10, 30


class Concern(NamedTuple):
    """One finding. A threshold judges its ``value``, which is seconds or a count.

    ``model`` and ``query`` name a list of the admin; ``example`` finds a job to ask ``why()`` about, and may
    read the database. ``brief`` replaces the text in the problems of the health check and the status.
    ``excused``: its jobs are paused or due later. ``subject``: what it is about besides its queue, such as a
    job name, a job name and error, or a schedule. ``gate``: its limit and tenant; alerts omit the latter.
    ``moves``: what it waits behind is busy, and not stuck. ``blocker``: the running job that it waits behind.
    ``is_echo``: it belongs to the line of a dead letter. ``number``: the jobs or attempts in its text.
    """

    text: str
    remedy: str
    value: float = math.inf
    model: str = ""
    query: Mapping[str, str] = {}
    example: Callable[[], UUID | None] = lambda: None
    queue: str | None = None
    subject: Any = None
    brief: str = ""
    excused: bool = False
    rule: str = ""
    word: str = ""
    gate: str = ""
    moves: bool = False
    blocker: str = ""
    is_echo: bool = False
    number: Number | None = None

    @property
    def problem(self) -> str:
        """The sentence for a program that has set a threshold."""
        return self.brief or self.text


def ask_why(concerns: Iterable[Concern], database: str | None = None) -> str:
    """Return a sentence with a job for each of the first concerns: in a shell there is no list of jobs.

    ``database``: where the jobs are, if that is not the database which the command was asked about.
    """
    command = f"backwave_why --database {database}" if database else "backwave_why"
    jobs = dict.fromkeys(str(job) for each in islice(concerns, MOST_NAMED) if (job := each.example()))
    text = _("Ask %(command)s about %(jobs)s.")
    return text % {"command": command, "jobs": ", ".join(jobs)} if jobs else ""


def _of(said: Reason, value: float = math.inf, model: str = "", **others: Any) -> Concern:
    return Concern(said.text, said.remedy, value, model, **others)


def _the(job_id: UUID | None) -> Callable[[], UUID | None]:
    return lambda: job_id


# Jobs that wait for an operator.


def given_up(figures: Figures) -> Iterator[Concern]:
    """The dead-lettered and quarantined jobs of each queue."""
    remedy = _("Requeue them, or discard them. The admin's overview lists them by job and error.")
    if any(counts.more for counts in figures.dead.values()):
        text = "There are too many dead-lettered and quarantined jobs to count."
        yield Concern(text, remedy, example=figures.last_dead)
        return
    for queue in sorted({queue for counts in figures.dead.values() for queue in counts.by_queue}):
        count = sum(figures.dead_in(queue, state).value for state in GIVEN_UP)
        text = f"Queue {visible(queue)}: jobs dead-lettered or quarantined: {count:,}."
        yield Concern(text, remedy, count, example=partial(figures.last_dead, queue), queue=queue)


def held(figures: Figures) -> Iterator[Concern]:
    """The jobs of each queue that wait for a failed parent."""
    queues = sorted(figures.held_by_failures.by_queue)
    by_cancelled = (
        stuck_children.held(most=MOST_READ, using=figures.using, by=[CANCELLED]).by_queue if queues else {}
    )
    counted = [queue for queue in queues if queue in by_cancelled][:MOST_COUNTED]
    for queue in queues:
        count = figures.held_by_failures.of(queue)
        text = ngettext(
            "%(count)s job of the queue %(queue)s waits for a failed job.",
            "%(count)s jobs of the queue %(queue)s wait for a failed job.",
            count.value,
        )
        text %= {"queue": visible(queue), "count": count}
        if queue in counted and (further := _behind_held(figures, queue)).value:
            text += " " + _("Further jobs that wait behind them: %(count)s.") % {"count": further}
        yield Concern(
            text,
            _("Requeue or discard the failed job, or cancel them. backwave_why names it."),
            math.inf if count.more else count.value,
            "job",
            {"waits": "held", "queue": queue},
            partial(stuck_children.one_held, queue, using=figures.using),
            queue,
            is_echo=queue not in by_cancelled,
            number=count,
        )


def _behind_held(figures: Figures, queue: str) -> Number:
    """Count the jobs that wait for the held jobs of a queue. Without all held jobs it counts none."""
    held_ids = stuck_children.first_held(queue, most=MOST_READ + 1, using=figures.using)
    if len(held_ids) > MOST_READ:
        return Number(more=True)
    return stuck_children.count_descendants(
        set(held_ids), have_failed=False, most=MOST_READ, using=figures.using
    )


def stranded(figures: Figures) -> Iterator[Concern]:
    """Children without a shut latch, or whose parent is gone."""
    if ids := figures.forgotten.stranded:
        said = reason(
            "stranded/many" if figures.forgotten.more else "stranded", count=len(ids), job=str(ids[0])
        )
        yield _of(said, math.inf, "job", query={"state": "waiting"}, example=_the(ids[0]))


def untold(figures: Figures) -> Iterator[Concern]:
    """Children that no worker has told of their parent's end."""
    if waits := figures.forgotten.untold:
        seconds, job_id = max((seconds, job_id) for job_id, seconds in waits.items())
        said = reason("untold", job=str(job_id), seconds=seconds)
        yield _of(said, seconds, "job", query={"state": "waiting"}, example=_the(job_id))


def behind_key(figures: Figures) -> Iterator[Concern]:
    """The longest waits of replacements for older jobs of their keys, for each queue and name."""
    for concern in _longest_waits(figures, [(wait, wait.older_id) for wait in figures.key_waits]):
        paused = figures.paused
        yield concern._replace(excused=concern.queue in paused.queues or concern.subject in paused.names)


def behind_sequence(figures: Figures) -> Iterator[Concern]:
    """The longest waits for earlier jobs of a sequence, for each queue and name."""
    unexcused = (wait for wait in figures.sequence_waits if not wait.is_excused(figures.at, figures.paused))
    return _longest_waits(figures, [(wait, wait.head.job_id) for wait in unexcused])


def _longest_waits(
    figures: Figures, waits: Iterable[tuple[KeyWait | SequenceWait, UUID]]
) -> Iterator[Concern]:
    """Return the longest wait of each queue and name. Each wait comes with the id of the job in its way."""
    longest: dict[tuple[str, str, bool], Concern] = {}
    for wait, blocker in sorted(waits, key=lambda pair: -pair[0].age):
        # A longer wait behind a job that moves must not hide the wait behind one that hangs.
        moves = figures.movement.of_older_job(blocker, wait.queue, wait.age)
        if (wait.queue, wait.name, moves) not in longest:
            longest[wait.queue, wait.name, moves] = _of(
                wait.reason(),
                wait.age,
                "job",
                query={"state": "waiting", "queue": wait.queue, "job": wait.name},
                example=_the(wait.job_id),
                queue=wait.queue,
                subject=wait.name,
                moves=moves,
                blocker=str(blocker),
            )
    return iter(longest.values())


def failing(figures: Figures) -> Iterator[Concern]:
    """The jobs that have failed again and again for a while. Retries that succeed need nobody."""
    many = [item for item in figures.failures.items() if item[1][0] >= FAILURES]
    lately = tally.by_name(figures.last(WITHOUT_SUCCESS, Span.MINUTE), using=figures.using) if many else {}
    for (name, error), (count, tries) in sorted(many, key=lambda item: -item[1][0]):
        if not lately[name].work.done and 0 < lately[name].errors[error] < count:
            text = _("%(count)s of %(tries)s attempts of %(name)s failed in the last hour: %(error)s.")
            text %= {"count": f"{count:,}", "tries": f"{tries:,}", "name": visible(name), "error": error}
            example = partial(_failed_job, figures, name, error)
            found = Concern(text, "", count, "job", {"job": name}, example, subject=(name, error))
            yield found._replace(number=Number(value=count))


def _failed_job(figures: Figures, name: str, error: str) -> UUID | None:
    queues = tally.queues_of((name, error), figures.last(60, Span.MINUTE), using=figures.using)
    if not queues or not is_class_name(error):
        return None
    last = figures.first_jobs(queues[0], most=100, backwards=True)  # retries are due later than the rest
    retries = [job.id for job in last if job.name == name and job.failures][-100:]
    jobs = Job.objects.using(figures.using).filter(failed_with(error), pk__in=retries)
    return next(iter(jobs.values_list("pk", flat=True)), None)


# Jobs that wait for a worker.


def late(figures: Figures) -> Iterator[Concern]:
    """The wait of each queue's oldest due job, and of an older one that is paused."""
    for queue, age in sorted(figures.ages.items(), key=lambda item: -item[1]):
        in_lane = [each.job_id for each in figures.lane_waits if (each.queue, each.age) == (queue, age)]
        put_off = [each.job_id for each in figures.put_off if (each.queue, each.age) == (queue, age)]
        known = in_lane or put_off
        found = _late(figures, queue, age)._replace(
            query={"state": "waiting" if in_lane else "ready", "queue": queue},
            example=_the(known[0]) if known else partial(_waiting_job, figures, queue),
            moves=figures.movement.of_queue(queue, age) and not _cannot_start(figures, put_off),
        )
        serving = [] if found.moves else [each for each in figures.workers if each.serves(queue)]
        stalled = figures.movement.stalled if serving else set()
        if serving and (
            busy := wait_verdicts.slots_busy(serving, figures.holders, figures.at, stalled=stalled)
        ):
            found = found._replace(text=f"{found.text} {busy.text}", blocker=busy.values.get("job", ""))
        yield found
    for queue, age in figures.ages_with_paused.items():
        if age > figures.ages.get(queue, -1):
            yield _late(figures, queue, age)._replace(excused=True)


def _cannot_start(figures: Figures, handed_back: list[UUID]) -> bool:
    """Whether workers give a reason. They have none for a job that they had claimed ahead, or at a deploy."""
    return Job.objects.using(figures.using).filter(pk__in=handed_back).exclude(cause="").exists()


def _late(figures: Figures, queue: str, age: float) -> Concern:
    brief = f"Queue {visible(queue)}: a job has been due for {age:.0f} s."
    said = reason("late", queue=queue, seconds=age)
    return _of(
        said if has_row_locks(figures.using) else for_sqlite(said), age, "job", queue=queue, brief=brief
    )


def many_due(figures: Figures) -> Iterator[Concern]:
    """The number of each queue's due jobs."""
    for queue in sorted(figures.heads):
        due = figures.backlog(queue).due
        yield Concern(f"Queue {visible(queue)}: jobs due: {due}.", "", due.value, queue=queue)


def _waiting_job(figures: Figures, queue: str | None, name: str | None = None) -> UUID | None:
    """Find a job of a queue or a name. Without a name it is the oldest whose name is not paused."""
    queue = queue or next((where for where, each in sorted(figures.waiting_names) if each == name), "")
    most = MOST_READ if name or figures.paused.names else 1
    limited = figures.limited.filter(queue=queue).values_list("id", "name", named=True)[:most]
    jobs = chain(figures.first_jobs(queue, most=most), limited)
    return next(
        (job.id for job in jobs if (job.name == name if name else job.name not in figures.paused.names)), None
    )


def write_lock(figures: Figures) -> Iterator[Concern]:
    """That SQLite's write lock keeps workers out. While one is alive, it is likely an atomic job's."""
    if not figures.workers and (figures.is_main or figures.heads) and figures.is_locked:
        said = reason("database-locked", seconds=locks.BRIEF)
        yield Concern(f"{said.text} {said.remedy}", "")  # the status and the health check show no remedies


def no_worker(figures: Figures) -> Iterator[Concern]:
    """That no worker of the jobs' database is alive."""
    if figures.is_main and not figures.workers:
        yield _of(reason("no-worker"), math.inf, "worker")


def unserved_queues(figures: Figures) -> Iterator[Concern]:
    """The queues with ready or running jobs and without a worker."""
    for queue in figures.without_workers({*figures.heads, *figures.running} - figures.limited_queues):
        yield _unserved(figures, queue, figures.ages.get(queue))


def unserved_lanes(figures: Figures) -> Iterator[Concern]:
    """The same for queues with jobs under a limit."""
    for queue in figures.without_workers(figures.limited_queues):
        ages = [each.age for each in figures.lane_waits if each.queue == queue]
        yield _unserved(
            figures, queue, max([*ages, figures.ages.get(queue, 0.0)]) if ages else figures.ages.get(queue)
        )


def _unserved(figures: Figures, queue: str, age: float | None) -> Concern:
    said, example = reason("queue-unserved", queue=queue), partial(_waiting_job, figures, queue)
    if queue in figures.buried:  # jobs that may run could be behind the paused ones
        age = math.inf
    return _of(said, age or 0.0, "worker", example=example, queue=queue, excused=age is None)


def unserved_names(figures: Figures) -> Iterator[Concern]:
    """The names of waiting jobs that no worker of their queue knows."""
    for queue, name in sorted(figures.waiting_names):
        said = wait_verdicts.unserved(figures.workers, queue, name)
        excused = queue in figures.paused.queues or name in figures.paused.names
        if said and said.code == "queue-unserved":  # another rule has that, so this is only a further detail
            is_known = any(name in each.names for each in figures.workers)
            said, excused = None if is_known else reason("name-unknown", name=name), True
        if said:
            example = partial(_waiting_job, figures, queue, name)
            yield _of(said, math.inf, "worker", example=example, queue=queue, subject=name, excused=excused)


def unroutable(figures: Figures) -> Iterator[Concern]:
    """For how long workers have handed back a job of each queue and name. It is put off, and so not late."""
    for queue, name, age, job_id, is_unroutable in figures.handed_back:
        if not is_unroutable:
            continue
        yield _of(
            reason("unroutable", queue=queue, name=name, job=str(job_id), seconds=age),
            age,
            "job",
            query={"job": name, "queue": queue},
            example=_the(job_id),
            queue=queue,
            subject=name,
            excused=queue in figures.paused.queues or name in figures.paused.names,
        )


def lapsed(figures: Figures) -> Iterator[Concern]:
    """The lease that ran out first, if no worker has swept it."""
    for job_id, end in figures.leases.values_list("pk", "lease_expires_at")[:1]:
        if end is not None and (seconds := seconds_between(end, figures.at)) > 0:
            yield _of(
                reason("lapsed", job=str(job_id), seconds=seconds), seconds, "lease", example=_the(job_id)
            )


def silent(figures: Figures) -> Iterator[Concern]:
    """The workers that hold leases and have not been seen lately."""
    for worker in figures.silent:
        count, seconds = figures.count_leases(worker), seconds_between(worker.seen_at, figures.at)
        leases = figures.leases.filter(worker=worker.name).values_list("pk", flat=True)
        said = reason("silent", worker=worker.name, count=count, seconds=seconds)
        yield _of(
            said, seconds, "lease", query={"worker": worker.name}, example=leases.first, subject=worker.name
        )


def no_progress(figures: Figures) -> Iterator[Concern]:
    """The running job of each queue and name that has shown no progress for longest, without a timeout."""
    longest: dict[tuple[str, str], Concern] = {}
    for job, said in wait_verdicts.no_progress(figures.leases, figures.at):
        found = _of(said, said.values["seconds"], "lease", example=_the(job.pk), blocker=str(job.pk))
        if found.value >= longest.get(key := (job.queue, job.name), found).value:
            longest[key] = found._replace(queue=job.queue, subject=job.name)
    return iter(longest.values())


def kept_slots(figures: Figures) -> Iterator[Concern]:
    """The handlers that still run long after their attempts have ended."""
    for said in wait_verdicts.unleased(figures.workers):
        yield _of(said, said.values["seconds"], "worker", subject=said.values["name"])


# Limits and pauses.


def behind_limit(figures: Figures) -> Iterator[Concern]:
    """The longest waits for a place."""
    for each in figures.lane_waits:
        if each.cause is Cause.FULL:
            yield _in_lane(each.behind(), each.age, each)._replace(moves=not each.stands_still)


def stopped_limits(figures: Figures) -> Iterator[Concern]:
    """For how long jobs have waited under a stopped limit, and for how much longer one is closed."""
    for wait in figures.lane_waits:
        if wait.cause is Cause.STOPPED:
            yield _in_lane(reason("limit-stopped", limit=wait.gate), wait.age, wait)
        elif wait.cause is Cause.CLOSED and wait.closed_until:
            seconds = seconds_between(figures.at, wait.closed_until)
            yield _in_lane(reason("limit-closed", until=wait.closed_until, limit=wait.gate), seconds, wait)


def undeclared_limits(figures: Figures) -> Iterator[Concern]:
    """The limits with waiting jobs that no worker has declared."""
    waits = [each for each in figures.lane_waits if each.cause is Cause.WORKERS]
    rows = limits.rules(using=figures.using).filter(pk__in=[each.limit for each in waits])
    declared = set(rows.values_list("pk", flat=True))
    for wait in waits:
        if wait.limit not in declared and not figures.without_workers([wait.queue]):
            yield _in_lane(reason("limit-unknown", limit=wait.limit), wait.age, wait)


def _in_lane(said: Reason, value: float, wait: Wait) -> Concern:
    return _of(
        said, value, "limit", example=_the(wait.job_id), queue=wait.queue, subject=wait.limit, gate=wait.gate
    )


def paused(figures: Figures) -> Iterator[Concern]:
    """The age of each pause, and the queues of which only paused jobs could be read."""
    for pause in all_paused(using=figures.using, now=figures.at) if any(figures.paused) else ():
        queue, name = pause.values.get("queue"), pause.values.get("name")
        example = partial(_waiting_job, figures, queue, name)
        yield _of(pause, pause.values["seconds"], "pause", example=example, queue=queue, subject=name)
    for queue in figures.buried:
        first = (job.id for job in figures.first_jobs(queue, most=1))
        said = reason("buried", queue=queue, count=f"{MOST:,}")
        yield _of(said, math.inf, "pause", example=partial(min, first, default=None))


# RabbitMQ and the outbox.


def unsent(figures: Figures) -> Iterator[Concern]:
    """The oldest message. One that RabbitMQ does not take is put off, so its queue is not late."""
    if oldest := figures.unsent:
        brief = f"A message has been unsent for {oldest.age:.0f} s."
        yield _put_off(figures, "unsent", MESSAGES, oldest.age, oldest.job_id)._replace(brief=brief)


def undelivered(figures: Figures) -> Iterator[Concern]:
    """The oldest job in the outbox. It is put off too, while the jobs' database is away."""
    if oldest := figures.undelivered:
        yield _put_off(figures, "undelivered", OUTBOX, oldest.age, oldest.job_id)


def _put_off(figures: Figures, wording: str, queue: str, age: float, job_id: UUID | None) -> Concern:
    query = {"state": "ready", "queue": queue}
    found = _of(reason(wording, seconds=age), age, "job", query=query, example=_the(job_id), queue=queue)
    return found._replace(moves=figures.movement.of_queue(queue, age, only_successes=True))


def consumers_of(figures: Figures) -> dict[str, int]:
    """Count the live consumers of each broker queue whose handler writes to this database."""
    if conf.value("RABBITMQ") is None:
        return {}
    discovery.discover_if_possible()
    ours = [queue for queue, each in receivers.declared().items() if figures.is_database(each.database)]
    return {queue: sum(queue in each.broker_queues for each in figures.consumers) for queue in ours}


def no_consumer(figures: Figures) -> Iterator[Concern]:
    """The broker queues to which no live consumer is subscribed."""
    for queue, count in consumers_of(figures).items():
        if not count:
            name = str.__str__(queue)  # a (str, Enum) member would show as "Queue.PAYMENTS"
            yield _of(reason("no-consumer", queue=name), subject=queue)


def stuck_consumers(figures: Figures) -> Iterator[Concern]:
    """For how long each consumer's handler has been running, and the messages that it can't get rid of."""
    for each in figures.consumers:
        if each.busy_since is not None:
            seconds = seconds_between(each.busy_since, each.seen_at)
            yield _of(
                reason("consumer-busy", consumer=each.name, seconds=seconds), seconds, subject=each.name
            )
        if each.unacked:
            yield _of(reason("consumer-unacked", consumer=each.name, count=each.unacked), subject=each.name)


# Schedules.


def schedules_of(figures: Figures) -> list[Status]:
    """Return the schedules that are judged."""
    return figures.schedules(lambda: declared_rules(figures.using)) if figures.is_main else []


def failing_schedules(figures: Figures) -> Iterator[Concern]:
    """For how long the enqueue of a schedule has been failing."""
    for each in schedules_of(figures):
        if each.condition is Condition.FAILING:
            yield _schedule(each, each.lateness(), each.late_by)


def late_schedules(figures: Figures) -> Iterator[Concern]:
    """For how long an occurrence has waited for a worker."""
    for each in schedules_of(figures):
        if each.late_by > 0 and each.condition is not Condition.FAILING:
            yield _schedule(each, each.lateness(), each.late_by)


def blocked_schedules(figures: Figures) -> Iterator[Concern]:
    """For how long an unfinished job has made a schedule skip its occurrences."""
    for each in schedules_of(figures):
        if each.blocked_for and (job := each.last_job):
            excused = job.queue in figures.paused.queues or job.name in figures.paused.names
            yield _schedule(each, each.blockage(), each.blocked_for)._replace(
                example=_the(job.pk),
                excused=excused,
                queue=job.queue,
                blocker=str(job.pk),
                # If the job waits, its queue's rules say whether it is stuck.
                moves=job.state != RUNNING or figures.movement.of_job(job.pk, job.queue),
            )


def unserved_schedules(figures: Figures) -> Iterator[Concern]:
    """The schedules that no live worker can enqueue. One that they had until now may be in a deploy."""
    for each in schedules_of(figures):
        if each.is_active and not each.served:
            is_certain = each.condition in (Condition.UNSEEN, Condition.UNKNOWN_JOB)
            yield _schedule(each, each.unserved(), math.inf if is_certain else each.late_by)


def paused_schedules(figures: Figures) -> Iterator[Concern]:
    """For how long a schedule has been paused."""
    for each in schedules_of(figures):
        if each.condition is Condition.PAUSED:
            said = each.pause()
            yield _schedule(each, said, said.values["seconds"])


def disputed_schedules(figures: Figures) -> Iterator[Concern]:
    """The schedules for which live workers declare different times."""
    return (_schedule(each, each.dispute(), math.inf) for each in schedules_of(figures) if each.other_times)


def _schedule(status: Status, said: Reason, value: float) -> Concern:
    return _of(said, value, "schedule", query={"q": status.row.name}, subject=status.row.id)
