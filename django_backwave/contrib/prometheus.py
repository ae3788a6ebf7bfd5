"""Exports the database's metrics to Prometheus. Any process can report for all workers.

The gauges cover the ``MAX_QUEUES`` queues that are furthest behind. The counts of dead letters are left out
if there are too many to count.
"""

import asyncio
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from django.db import connections
from prometheus_client import Metric
from prometheus_client.registry import Collector

from django_backwave.amqp import receivers
from django_backwave.base import extras
from django_backwave.client import discovery, registry
from django_backwave.core.states import GIVEN_UP, AttemptOutcome
from django_backwave.core.tally import DIFFERENT, MAX_QUEUES, SAME, UNTIMED, bucket_upper_bound, sum_by_key
from django_backwave.monitoring import rules
from django_backwave.monitoring.findings import count_consumers_by_queue
from django_backwave.monitoring.health import metrics_with_cached_dead_counts
from django_backwave.monitoring.needs_attention import root_causes_only
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.monitoring.reads.waits.lane_waits import WaitCause
from django_backwave.store.database.aliases import aliases_with_jobs
from django_backwave.store.reads import tally

extras.require("prometheus")

#: The type, the labels besides "database", and the help text of each metric.
METRICS = {
    "up": ("gauge", (), "1 if the database answered in time."),
    "needs_attention": ("gauge", ("rule",), "What each rule finds under the setting THRESHOLDS."),
    "problems": ("gauge", ("rule", "queue"), "The same by queue, without what only follows from another."),
    "queue_jobs": (
        "gauge",
        ("queue", "state"),
        "Jobs. Counting ends at 100,000 due, or 10,000 of another unfinished kind.",
    ),
    "queue_oldest_due_age_seconds": (
        "gauge",
        ("queue",),
        "The wait of the oldest due job that no pause or limit holds.",
    ),
    "limit_oldest_wait_seconds": (
        "gauge",
        ("queue", "limit", "cause"),
        "The longest wait of a lane's first job that a limit holds. More workers don't shorten it.",
    ),
    "queue_paused": ("gauge", ("queue",), "1 if the queue is paused."),
    "queue_unserved": ("gauge", ("queue",), "1 if jobs wait that no live worker can run."),
    "messages_oldest_age_seconds": (
        "gauge",
        (),
        "The wait of the oldest message that RabbitMQ has not taken.",
    ),
    "outbox_oldest_age_seconds": (
        "gauge",
        (),
        "The wait of the oldest job that the outbox has not delivered.",
    ),
    "consumers": ("gauge", ("broker_queue",), "Live consumers that are subscribed to a broker queue."),
    "message_copies": (
        "counter",
        ("broker_queue", "content"),
        "Received messages that were left out, by whether their content is that of the first with their id.",
    ),
    "workers": ("gauge", ("state",), "Workers. A silent one holds leases and was not seen for 30 seconds."),
    "worker_slots": ("gauge", ("state",), "The slots of live workers."),
    "attempts": ("counter", ("queue", "job_name", "outcome"), "Attempts that have ended."),
    "run_seconds": ("histogram", ("job_name", "le"), "The run time of handlers."),
    "wait_seconds": ("summary", ("queue",), "The time from due to claimed."),
}

#: The indexes of the stored run-time buckets that are exported. Their bounds run from 4 ms to 70 minutes.
BUCKETS = range(2, 23, 2)

#: Identifies one time series: the metric's name, a suffix such as ``_total``, and then the labels' values.
type Series = tuple[str, ...]


class BackWaveCollector(Collector):
    """A Prometheus collector for the jobs' metrics.

    Register it in a registry of your own, or use the view in ``django_backwave.urls``.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._highest: dict[tuple[str, Series], float] = {}

    def describe(self) -> list[Metric]:
        """Return the metrics without samples, so that registering needs no database."""
        return [Metric(f"backwave_{name}", text, kind) for name, (kind, _, text) in METRICS.items()]

    def collect(self) -> list[Metric]:
        """Read all metrics. A database that does not answer has only ``backwave_up``."""
        # Django allows no query in an event loop, as under make_asgi_app(), so collect in a thread there.
        if asyncio._get_running_loop() is not None:
            with ThreadPoolExecutor(1) as thread:
                return thread.submit(self.collect).result()
        metrics = dict(zip(METRICS, self.describe(), strict=True))
        for using in aliases_with_jobs():
            for (name, suffix, *values), value in self._read_samples(using).items():
                labels = dict(zip(METRICS[name][1], values, strict=False), database=using)
                metrics[name].add_sample(f"backwave_{name}{suffix}", labels, value)
        return list(metrics.values())

    def _read_samples(self, using: str) -> dict[Series, float]:
        was_closed = connections[using].connection is None
        metrics = metrics_with_cached_dead_counts(using)
        found = metrics.read(lambda: dict(_gauge_samples(metrics)) | self._non_decreasing_counters(metrics))
        # Close a connection that this scrape opened. prometheus_client's server uses a new thread for each
        # scrape, and Django wouldn't close that thread's connection.
        if was_closed:
            connections[using].close()
        return {} if metrics.lacks_tables else (found or {}) | {("up", ""): found is not None}

    def _non_decreasing_counters(self, metrics: Metrics) -> dict[Series, float]:
        """Return each counter's total, but never less than this process has reported before.

        A database failover can lose counts, and Prometheus would treat any decrease as a reset to 0.
        To reset the counters on purpose, delete the rows of ``Tally`` and also restart the web processes.
        """
        totals = {}
        for series, [value] in sum_by_key(
            (series, [value]) for series, value in _counter_samples(metrics)
        ).items():
            with self._lock:
                key = metrics.using, series
                totals[series] = self._highest[key] = max(value, self._highest.get(key, 0))
        return totals


def _declared_queues_and_names(metrics: Metrics) -> set[tuple[str, str]]:
    discovery.discover_ignoring_errors()
    return {(task.queue_name, task.job_name) for task in registry.tasks() if metrics.is_main}


def _gauge_samples(metrics: Metrics) -> Iterator[tuple[Series, float]]:
    found = list(rules.find_concerns(metrics, rules.MONITORED_RULES))
    concerns = list(filter(rules.needs_attention, found))
    by_rule = Counter(each.rule for each in concerns)
    yield from ((("needs_attention", "", rule), by_rule[rule]) for rule in rules.MONITORED_RULES)
    yield from Counter(
        ("problems", "", each.rule, each.queue or "") for each in root_causes_only(concerns)
    ).items()
    unserved = {each.queue for each in found if each.word == "unserved" and not each.excused}
    is_counted = not any(counts.more for counts in metrics.dead.values())
    for queue in metrics.queues(queue for queue, _ in _declared_queues_and_names(metrics))[:MAX_QUEUES]:
        backlog = metrics.backlog(queue)
        states = {name: getattr(backlog, name).value for name in ("due", "later", "limited", "after", "held")}
        states["running"] = metrics.running[queue]
        states |= {
            state.name.lower(): metrics.dead_count(queue, state).value for state in GIVEN_UP if is_counted
        }
        yield from ((("queue_jobs", "", queue, state), count) for state, count in states.items())
        yield ("queue_oldest_due_age_seconds", "", queue), metrics.due_ages.get(queue, 0)
        yield ("queue_paused", "", queue), queue in metrics.paused.queues
        yield ("queue_unserved", "", queue), queue in unserved
    for wait in reversed(metrics.lane_waits):  # reversed, so that the longest wait overwrites the others
        if wait.cause is not WaitCause.WORKERS:
            yield ("limit_oldest_wait_seconds", "", wait.queue, wait.limit, wait.cause.value), wait.age
    yield ("messages_oldest_age_seconds", ""), metrics.unsent.age if metrics.unsent else 0
    yield ("outbox_oldest_age_seconds", ""), metrics.undelivered.age if metrics.undelivered else 0
    yield from (
        (("consumers", "", queue), count) for queue, count in count_consumers_by_queue(metrics).items()
    )
    busy, slots = metrics.slots
    yield ("workers", "", "alive"), len(metrics.workers)
    yield ("workers", "", "silent"), len(metrics.silent_workers)
    yield ("worker_slots", "", "busy"), busy
    yield ("worker_slots", "", "free"), slots - busy


def _counter_samples(metrics: Metrics) -> Iterator[tuple[Series, float]]:
    """Yield the increments of each counter. The caller sums those of the same series."""
    rows = tally.all_time_totals(using=metrics.using)
    # Export every series with 0 from the start. Prometheus sees no increase in a series that first appears
    # with a higher value, so a job's first failures would raise no alert.
    for pair in sorted(_declared_queues_and_names(metrics) | {row[:2] for row in rows}):
        yield from ((("attempts", "_total", *pair, outcome.value), 0) for outcome in AttemptOutcome)
    copies = {queue: {SAME: 0, DIFFERENT: 0} for queue in receivers.declared()}
    for queue, found in (copies | tally.duplicate_message_counts(using=metrics.using)).items():
        yield from ((("message_copies", "_total", queue, content), count) for content, count in found.items())
    counts: Counter[tuple[str, int]] = Counter()
    run_seconds: Counter[tuple[str, int]] = Counter()
    for queue, name, outcome, bucket, count, seconds, waited in rows:
        yield ("attempts", "_total", queue, name, outcome), count
        if bucket != UNTIMED:
            yield ("wait_seconds", "_count", queue), count
            yield ("wait_seconds", "_sum", queue), waited
            counts[name, bucket] += count
            run_seconds[name, bucket] += seconds
    for (name, bucket), count in counts.items():
        for bound in BUCKETS:
            yield ("run_seconds", "_bucket", name, str(bucket_upper_bound(bound))), count * (bucket <= bound)
        yield ("run_seconds", "_bucket", name, "+Inf"), count
        yield ("run_seconds", "_count", name), count
        yield ("run_seconds", "_sum", name), run_seconds[name, bucket]
