"""The command line."""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence

from benchmarks import contestants

#: The help text of each measure's flag.
MEASURES = {
    "failures": "what becomes of running jobs when a worker or the database fails",
    "arrivals": "what workers cost when jobs come one by one or not at all, with a network delay of 1 ms to "
    "PostgreSQL",
    "startup": "what the app costs a project that has merely installed it",
    "drain": "how fast jobs that were enqueued beforehand are finished, with each queue's defaults and tuned",
    "enqueue": "how fast jobs are enqueued, one by one and in bulk",
    "pickup": "how long a new job waits in an empty table until an idle worker starts it",
    "request": "what one enqueue costs in an open transaction, compared with an ORM insert and Celery's "
    "delay()",
    "work": "what a plain or atomic job with one read and one write costs, compared with the same queries "
    "in a loop without a queue",
    "features": "what the default logging, a limit and a chain of jobs cost, compared with empty jobs "
    "without them",
    "coroutines": "what async jobs cost that await 50 ms, 40 at once, if every 20th also reads a row, "
    "compared with pgqueuer",
    "runners": "what a job costs in a child process (a runner) and in a thread, and how much startup time "
    "and memory a runner needs",
    "celery": "how fast a backlog of empty Celery tasks is finished, compared with Celery's own worker on "
    "Redis and on RabbitMQ",
    "forks": "how much time and memory a worker needs if each Celery task gets a new process, compared with "
    "Celery's own worker",
    "steps": "what a step costs here and in django-absurd, what it costs to wake a job, and what sleeping "
    "jobs cost an idle worker",
    "loops": "what a row of an atomic loop costs in time and memory, compared with a hand-written loop",
    "consumer": "what a RabbitMQ message with one insert costs, compared with a hand-written consumer",
    "sequences": "how fast jobs are finished that must run in order, compared with procrastinate's locks",
    "arrival": "how long jobs wait when they arrive in a steady stream, compared with pgqueuer, with a "
    "network delay of 1 ms to the database",
    "mariadb": "what empty, limited and atomic jobs cost on MariaDB with mysqlclient",
    "shards": "what a job costs from its enqueue until it is pruned, without shards and with 1, 4 and 16 "
    "shards",
    "flat": "whether workers keep their speed with millions of rows, with 500 queues, or while an old "
    "transaction holds a snapshot (django-backwave alone)",
    "sqlite": "how fast a backlog is finished on SQLite, and whether lock errors occur (django-backwave "
    "alone)",
    "memory": "how much memory a worker needs at most, and whether that amount grows (django-backwave alone)",
    "connections": "how many connections to PostgreSQL a worker holds during a burst of jobs, and after it",
}
#: Each size option's default, its value with --quick, and its help text.
SIZES = {
    "jobs": (10_000, 1_000, "jobs of a contestant's first drain; the slow contestants get fewer"),
    "drain-seconds": (3, 1, "seconds that a drain must last, or it is repeated with more jobs"),
    "rounds": (3, 1, "rounds, in turn, of which the median counts"),
    "paired-rounds": (
        21,
        1,
        "rounds of the two that --drain, --enqueue, --work and --features compare closely",
    ),
    "round-seconds": (15, 3, "seconds for which jobs come in each round of --arrivals"),
    "starts": (11, 3, "plain and limited jobs whose start is followed, for --arrivals"),
    "prunable": (1_000_000, 50_000, "finished jobs beside which others wait, for --arrivals"),
    "startup-rounds": (31, 1, "rounds of --startup"),
    "singly": (2_000, 200, "jobs enqueued one by one"),
    "bulk": (10_000, 2_000, "jobs enqueued in bulk"),
    "waits": (800, 20, "jobs whose pick-up is timed"),
    "requests": (20, 3, "rounds of --request, each with 50 enqueues of each kind"),
    "work-jobs": (1_500, 200, "jobs that read and write, for --work"),
    "empty-jobs": (20_000, 2_000, "empty jobs, for --features, --runners and --mariadb"),
    "limited-jobs": (4_000, 300, "jobs under a limit, for --features"),
    "links": (300, 30, "jobs of the chain, for --features"),
    "coroutine-jobs": (3_000, 400, "async jobs, for --coroutines"),
    "coroutine-rounds": (7, 1, "rounds of --coroutines"),
    "runner-jobs": (5_000, 500, "jobs in runners, for --runners"),
    "tasks": (5_000, 500, "Celery's tasks of a drain, for --celery"),
    "fork-tasks": (40, 12, "Celery's tasks that each get a new process, for --forks; at most 400"),
    "step-jobs": (5, 2, "jobs of 100 steps each, for --steps"),
    "wakings": (50, 10, "jobs that are woken, for --steps"),
    "sleepers": (10_000, 200, "jobs that sleep, for --steps"),
    "loop-inserts": (10_000, 500, "rows of a loop with one insert per row, for --loops"),
    "loop-rounds": (5, 1, "rounds of that loop"),
    "loop-rows": (1_000_000, 5_000, "rows of the larger loop without work, for --loops"),
    "messages": (5_000, 300, "messages of each run, for --consumer"),
    "message-rounds": (5, 1, "rounds of those runs"),
    "sequence-jobs": (
        1_000,
        50,
        "jobs of the short sequence, for --sequences; the other cases have ten times more",
    ),
    "idle-seconds": (15, 2, "seconds for which the idle worker is watched"),
    "arrival-rate": (1_000, 200, "jobs that arrive per second, for --arrival"),
    "arrival-seconds": (6, 2, "seconds for which they come"),
    "mariadb-jobs": (800, 100, "limited and atomic jobs, for --mariadb"),
    "shard-jobs": (2_000, 200, "jobs in each shard, for --shards"),
    "flat-jobs": (20_000, 1_000, "jobs of each drain of --flat"),
    "ready": (1_000_000, 5_000, "jobs that are due, for --flat"),
    "finished": (5_000_000, 20_000, "jobs that have finished, for --flat"),
    "future": (1_000_000, 5_000, "jobs due tomorrow, for --flat"),
    "seconds": (60, 5, "seconds of load with and without a snapshot, for --flat"),
    "sqlite-jobs": (5_000, 500, "jobs of a drain on SQLite"),
    "memory-jobs": (1_000_000, 5_000, "jobs over which memory is watched"),
    "burst": (2_000, 200, "jobs of the burst, for --connections"),
    "watch": (360, 105, "seconds for which --failures watches a job that doesn't succeed; at least 105"),
    "failures-each": (6, 1, "how many of the six failures each setup meets, for --failures"),
}
#: The sizes that each measure depends on.
SIZES_BY_MEASURE = {
    "failures": ("watch", "failures-each"),
    "arrivals": ("concurrency", "round-seconds", "starts", "prunable", "rounds"),
    "startup": ("startup-rounds",),
    "drain": ("concurrency", "jobs", "drain-seconds", "rounds", "paired-rounds"),
    "enqueue": ("singly", "bulk", "rounds", "paired-rounds"),
    "pickup": ("concurrency", "waits"),
    "request": ("requests",),
    "work": ("concurrency", "work-jobs", "rounds", "paired-rounds"),
    "features": ("concurrency", "empty-jobs", "limited-jobs", "links", "rounds", "paired-rounds"),
    "coroutines": ("coroutine-jobs", "coroutine-rounds"),
    "runners": ("concurrency", "empty-jobs", "runner-jobs", "rounds"),
    "celery": ("tasks", "rounds"),
    "forks": ("fork-tasks", "rounds"),
    "steps": ("step-jobs", "wakings", "sleepers", "idle-seconds", "rounds"),
    "loops": ("loop-inserts", "loop-rounds", "loop-rows"),
    "consumer": ("messages", "message-rounds"),
    "sequences": ("concurrency", "sequence-jobs", "rounds"),
    "arrival": ("concurrency", "arrival-rate", "arrival-seconds", "rounds"),
    "mariadb": ("concurrency", "empty-jobs", "mariadb-jobs", "rounds"),
    "shards": ("concurrency", "shard-jobs", "rounds"),
    "flat": ("concurrency", "flat-jobs", "ready", "finished", "future", "seconds", "rounds"),
    "sqlite": ("concurrency", "sqlite-jobs", "rounds"),
    "memory": ("concurrency", "memory-jobs"),
    "connections": ("concurrency", "burst"),
}
DEFAULT_RABBITMQ_URL = "amqp://guest:guest@127.0.0.1:5672"
DEFAULT_REDIS_URL = "redis://127.0.0.1:6379/0"


def build_parser() -> argparse.ArgumentParser:
    """Return the parser."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description="Measure django_backwave beside other queues. Where no measure is named, it takes all. "
        " The report and the raw results go to build/bench. See benchmarks/README.md.",
    )
    measures = parser.add_argument_group("measures")
    measures.add_argument("--all", action="store_true", help="all of these; allow four hours")
    for name, text in MEASURES.items():
        measures.add_argument(f"--{name}", action="store_true", help=text)
    selection = parser.add_argument_group("what, and where")
    selection.add_argument("--only", metavar="NAMES", help=f"contestants: {', '.join(contestants.BY_NAME)}")
    selection.add_argument("--postgres-url", metavar="URL", help="a server to use instead of one of our own")
    selection.add_argument(
        "--mysql-url",
        metavar="URL",
        default=os.environ.get("BACKWAVE_TEST_MYSQL_URL"),
        help="the server for --mariadb, mysql://user@host:port; default: BACKWAVE_TEST_MYSQL_URL",
    )
    selection.add_argument(
        "--rabbitmq-url", metavar="URL", default=DEFAULT_RABBITMQ_URL, help=f"default: {DEFAULT_RABBITMQ_URL}"
    )
    selection.add_argument(
        "--redis-url", metavar="URL", default=DEFAULT_REDIS_URL, help=f"default: {DEFAULT_REDIS_URL}"
    )
    selection.add_argument("--source", metavar="PATH", help="another checkout to take django_backwave from")
    selection.add_argument(
        "--concurrency", type=int, default=10, metavar="N", help="jobs a worker runs at once; 10"
    )
    selection.add_argument("--add", action="store_true", help="keep the last report's other measures")
    selection.add_argument(
        "--publish",
        action="store_true",
        help="only put the last report into docs/benchmarks.md and RESULTS.md; their other measures stay",
    )
    sizes = parser.add_argument_group("sizes")
    sizes.add_argument("--quick", action="store_true", help="small sizes, to see that everything runs")
    for name, (default, quick, text) in SIZES.items():
        sizes.add_argument(
            f"--{name}", type=positive, metavar="N", help=f"{text}; {default:,}, quick {quick:,}"
        )
    return parser


def positive(text: str) -> int:
    """Parse a positive integer. argparse turns the ValueError into a usage error."""
    value = int(text)
    if value < 1:
        raise ValueError
    return value


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse the options, fill in default sizes, and set `measures` and the `chosen` contestants.

    Exits with a usage error if an option is invalid.
    """
    parser = build_parser()
    options = parser.parse_args(arguments)
    named = [name for name in MEASURES if getattr(options, name)]
    options.measures = list(MEASURES) if options.all or not named else named
    for name, (default, quick, _) in SIZES.items():
        key = name.replace("-", "_")
        if getattr(options, key) is None:
            setattr(options, key, quick if options.quick else default)
    options.sizes = {
        measure: {name: getattr(options, name.replace("-", "_")) for name in names}
        for measure, names in SIZES_BY_MEASURE.items()
    }
    try:
        options.chosen = contestants.select_contestants(options.only.split(",") if options.only else None)
    except ValueError as error:
        parser.error(str(error))
    return options
