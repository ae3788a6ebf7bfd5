"""A shop's jobs, and its workers on the virtual clock.

They claim, run, renew and settle with a worker's own code. A job keeps its slot for the minutes in MINUTES,
and its handler is called at their end.
"""

import json
from datetime import timedelta

from django_backwave import GiveUp, Limit, Snooze, job
from django_backwave.client import registry
from django_backwave.core.states import PENDING
from django_backwave.core.steps import StepRecord
from django_backwave.core.tally import TallyKey, minute_of
from django_backwave.features.schedules import declared
from django_backwave.features.steps.store import marks
from django_backwave.models import Job
from django_backwave.store import tally
from django_backwave.store.running import heartbeat
from django_backwave.testing.inline_worker import _InlineWorker
from tests.features.schedules.support import poll_schedules, start_scheduler
from tests.monitoring.why.support import register_live_worker


@job(name="week.order")
def order(): ...


@job(name="week.mail", queue_name="mail")
def mail(): ...


@job(name="week.letter", queue_name="newsletter")
def letter(): ...


@job(name="week.upload", limit=Limit(at_once=1, each="customer:{customer}"))
def upload(customer): ...


@job(name="week.call", limit=Limit("week.api", starts=1, per=120))
def call(): ...


@job(name="week.flaky", takes_context=True)
def flaky(context):
    if context.attempt == 1:
        raise ConnectionError


@job(name="week.reminder", takes_context=True)
def reminder(context):
    if context.attempt == 1:
        raise Snooze(timedelta(days=3))


@job(name="week.charge")
def charge():
    raise GiveUp("The card was declined.")


@job(name="week.sync", queue_name="sync")
def sync(): ...


@job(name="week.poll")
def poll(): ...


@job(name="week.catalog", queue_name="catalog")
def catalog(): ...


@job(name="week.index", queue_name="catalog", key="index", on_conflict="replace", unique_for="pending")
def index(): ...


@job(name="week.migration", queue_name="catalog", limit=Limit(at_once=1))
def migration(): ...


@job(name="week.archive", queue_name="archive")
def archive(): ...


MINUTES = {
    letter.job_name: 1,
    upload.job_name: 60,
    catalog.job_name: 300,
    index.job_name: 20,
    migration.job_name: 40,
}

#: The job names whose handlers report progress.
REPORTING = {upload.job_name, catalog.job_name, index.job_name}


class Worker:
    """`blocked` has the job names whose handlers hang. Migrations finish steps."""

    def __init__(
        self, clock, queues, slots, *, blocked, keeps_schedules=False, strict=False, using="default"
    ):
        self.clock, self.queues, self.slots, self.blocked, self.using = clock, queues, slots, blocked, using
        self.loop = _InlineWorker(queues, 1, [], paced=True, replay=False, using=using)
        self.name, self.running, self.strict = self.loop._name, [], strict
        self.timetable = start_scheduler() if keeps_schedules else None

    def work(self, lease):
        """End and start what is due now, and send a heartbeat."""
        now = self.clock.now
        if self.timetable:
            poll_schedules(self.timetable)
        while True:
            for each in [each for each in self.running if self._has_ended(each)]:
                self._end(each)
            has_room = len(self.running) < self.slots and self._may_have_work()
            if not (claimed := has_room and self._next_job()):
                break
            self.running.append(claimed)
        report = json.dumps({"done": 1, "total": None, "message": "", "at": now.isoformat()})
        reporting = (each for each in self.running if each.name in REPORTING - self.blocked)
        heartbeat.renew(
            {each.key: each.claimed_at for each in self.running},
            progress={each.key: report for each in reporting},
            worker=self.name,
            lease=lease,
            using=self.using,
            now=now,
        )
        for each in self.running:
            if each.name in {migration.job_name} - self.blocked:
                step = StepRecord(f"rows:{now.timestamp():.0f}", "step", now, done=True, result="null")
                assert marks.write_step_mark(step, each.key, worker=self.name, using=self.using, now=now)

    def announce(self):
        register_live_worker(
            self.name,
            queues=self.queues,
            strict=self.strict,
            names=registry.served_names(),
            schedules=list(declared.declared_schedules()) if self.timetable else None,
            concurrency=self.slots,
            using=self.using,
            now=self.clock.now,
        )

    def _next_job(self):
        for queues in [[queue] for queue in self.queues] if self.strict else [self.queues]:
            self.loop._queues = queues
            if claimed := self.loop.claim_next_job():
                return claimed
        return None

    def _may_have_work(self):
        """It only saves time: an idle look takes many statements."""
        jobs = Job.objects.using(self.using).filter(state__in=PENDING, due_at__lte=self.clock.now)
        return (jobs.filter(queue__in=self.queues) if self.queues else jobs).exists()

    def _has_ended(self, claimed):
        end = claimed.claimed_at + timedelta(minutes=MINUTES.get(claimed.name, 0))
        return claimed.name not in self.blocked and end <= self.clock.now

    def _end(self, claimed):
        self.running.remove(claimed)
        run, *_ = self.loop.attempt(claimed)
        seconds = (self.clock.now - claimed.claimed_at).total_seconds()
        error = type(run.error).__name__ if run.outcome == "failed" else ""
        bucket = int(seconds * 1000).bit_length()
        kind = TallyKey(minute_of(self.clock.now), claimed.name, claimed.queue, run.outcome, error, bucket)
        tally.add_counts({kind: [1, seconds, 0]}, using=self.using)


class Shop:
    """Has four workers, and collects the digests with the minutes at which they came."""

    def __init__(self, inbox):
        self.inbox, self.clock, self.blocked = inbox, inbox.clock, set()
        self.minute, self.digests, self.workers = 0, [], {}
        self.start()

    def start(self):
        """Start the workers. As in a deploy, those that run stop once the new ones are there."""
        old, given = self.workers, {"blocked": self.blocked}
        self.workers = {
            "main": Worker(self.clock, ["default", "mail", "messages"], 3, keeps_schedules=True, **given),
            "newsletter": Worker(self.clock, ["newsletter", "archive"], 1, strict=True, **given),
            "catalog": Worker(self.clock, ["catalog"], 10, **given),
            "sync": Worker(self.clock, ["sync"], 1, **given),
        }
        for each in old.values():
            assert not each.running
            heartbeat.unregister_worker(each.name, using=each.using)

    def live(self, minutes, *, step=1, each_step=lambda: None):
        """Let time pass. Nothing happens between two steps."""
        for _ in range(minutes // step):
            each_step()
            self.work(step)
            self.look()
            self.clock.advance(minutes=step)
            self.minute += step

    def work(self, step=1):
        for worker in self.workers.values():
            worker.work(lease=60 * step + 1)

    def look(self):
        for worker in self.workers.values():
            worker.announce()
        self.digests += ((self.minute, each) for each in self.inbox.look(by_cron=not self.workers))
