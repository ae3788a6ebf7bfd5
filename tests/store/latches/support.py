"""Short ways through the store's doors, on the clock that is in force."""

from itertools import count

from django_backwave import enqueue_many
from django_backwave.core.outcome import Failed
from django_backwave.models import Job
from django_backwave.store.database import clock
from django_backwave.store.latches.sweep import LatchSweeper
from django_backwave.store.maintenance import retention
from tests.store.latches.handlers import step
from tests.support import factories
from tests.support.factories import ERROR, SUCCEEDED, WORKER, make_report, settle_reports

FATAL = Failed(ERROR, final=True)

_queues = count()


def virtual_now():
    return clock.read("default") if clock.is_virtual() else None


def enqueue_job(after=None, **options):
    """Enqueue a step in a queue of its own."""
    return step.using(**{"after": after, "queue_name": f"q{next(_queues)}"} | options).enqueue()


def enqueue_jobs(number, after=None, **options):
    return enqueue_many(step.using(after=after, **options), [((n,), {}) for n in range(number)])


def claim(queue, limit=1):
    return factories.claim(queue, limit, worker=WORKER, lease=3600, using="default", now=virtual_now())


def start_job(result):
    [job] = claim(result.task.queue_name)
    return job


def settle_job(job, outcome=SUCCEEDED):
    return settle_reports(make_report(job, outcome), now=virtual_now())[0]


def finish_job(result, outcome=SUCCEEDED):
    return settle_job(start_job(result), outcome)


def sweep():
    """Sweep as a worker does until it would rest, and return how often."""
    sweeper = LatchSweeper()
    return next(number for number in range(1, 1000) if not sweeper.sweep(using="default").more)


def prune():
    return retention.prune(keep_done=60, keep_dead=60, using="default")


def job_states(*results):
    rows = {
        str(job.pk): job.job_state.label for job in Job.objects.filter(pk__in=[each.id for each in results])
    }
    return " ".join(rows.get(each.id, "gone") for each in results)
