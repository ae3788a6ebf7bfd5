"""The queues under comparison, with their worker commands, completion queries and tuning."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

type Service = Literal["postgres", "mysql", "sqlite", "rabbitmq", "redis"]


#: The environment variables for a queue's default settings, the default log, and the job with queries.
DEFAULTS_ENV, DEFAULT_LOG_ENV, ORM_JOB_ENV = "BENCH_DEFAULTS", "BENCH_DEFAULT_LOG", "BENCH_ORM_JOB"


@dataclass(frozen=True, slots=True, kw_only=True)
class Defaults:
    """How a queue runs with its default settings.

    worker      as in `Contestant`
    tuned       what the tuned configuration changes, for the published table
    fork_count  how many processes a worker forks to run jobs, if it does
    max_jobs    as in `Contestant`, if it must be lower
    """

    worker: tuple[str, ...]
    tuned: str
    fork_count: int | None = None
    max_jobs: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Contestant:
    """One queue in one configuration, which is the tuned one until `with_defaults` changes it.

    worker          Python arguments that start a worker, with the placeholders "{name}" and "{concurrency}";
                    empty if the contestant only enqueues
    forks           whether each concurrent job runs in a separate process
    unfinished_sql  a query that returns true while any job is not recorded as done
    max_jobs        a cap on the jobs of the first drain, for slow contestants
    enqueues        false if another contestant has the same enqueue code
    polls           whether it polls many times a second instead of listening for notifications
    defaults        its default settings; None if it is no real queue
    fork_count      how many processes a worker forks, if the harness's concurrency doesn't decide that
    """

    name: str
    app: str
    packages: tuple[str, ...]
    tuning: str
    worker: tuple[str, ...] = ()
    service: Service = "postgres"
    environment: Mapping[str, str] = field(default_factory=dict)
    forks: bool = False
    unfinished_sql: str | None = None
    max_jobs: int | None = None
    enqueues: bool = True
    polls: bool = False
    defaults: Defaults | None = None
    fork_count: int | None = None

    def with_defaults(self) -> Contestant:
        """Return the queue with its default settings, and Django's."""
        return replace(
            self,
            worker=self.defaults.worker,
            fork_count=self.defaults.fork_count,
            max_jobs=self.defaults.max_jobs or self.max_jobs,
            environment={**self.environment, DEFAULTS_ENV: "1", DEFAULT_LOG_ENV: "1"},
        )

    def with_orm_job(self) -> Contestant:
        """Return the queue with a job that reads a row and writes it. Only its own app is installed."""
        return replace(
            self,
            max_jobs=min(self.max_jobs or MAX_ORM_JOBS, MAX_ORM_JOBS),
            environment={"BENCH_APP": "none", **self.environment, ORM_JOB_ENV: "1"},
        )


#: The cap on the first drain of jobs with queries.
MAX_ORM_JOBS = 1_000
BACKWAVE_UNFINISHED_SQL = "SELECT EXISTS (SELECT 1 FROM django_backwave_job WHERE state IN (1, 2))"
RAW_UNFINISHED_SQL = "SELECT EXISTS (SELECT 1 FROM bench_job WHERE state < 3)"
BACKWAVE_WORKER = ("-m", "django", "backwave_worker", "--concurrency", "{concurrency}")
BACKWAVE_DEFAULTS = Defaults(worker=("-m", "django", "backwave_worker"), tuned="no log line for each job")

ALL_CONTESTANTS = (
    Contestant(
        name="django_backwave",
        app="backwave",
        packages=("Django", "psycopg"),
        worker=BACKWAVE_WORKER,
        unfinished_sql=BACKWAVE_UNFINISHED_SQL,
        environment={"BENCH_APP": "django_backwave"},
        tuning="sync handlers in threads; defaults; logging at WARNING, no signal receivers",
        defaults=BACKWAVE_DEFAULTS,
    ),
    Contestant(
        name="django_backwave-async",
        app="backwave",
        packages=("Django", "psycopg"),
        worker=BACKWAVE_WORKER,
        unfinished_sql=BACKWAVE_UNFINISHED_SQL,
        environment={"BENCH_APP": "django_backwave", "BENCH_ASYNC": "1"},
        enqueues=False,
        tuning="the same with async handlers",
        defaults=BACKWAVE_DEFAULTS,
    ),
    Contestant(
        name="pgqueuer",
        app="pgqueuer_app",
        packages=("pgqueuer", "asyncpg", "uvloop"),
        worker=("-m", "benchmarks.apps.pgqueuer_app"),
        unfinished_sql="SELECT EXISTS (SELECT 1 FROM pgqueuer)",
        tuning="async handlers, asyncpg, uvloop, batches of 250, concurrency without limit",
        defaults=Defaults(
            worker=("-m", "benchmarks.apps.pgqueuer_app"), tuned="batches of 250 (default: 10); no scheduler"
        ),
    ),
    Contestant(
        name="oban",
        app="oban_app",
        packages=("oban",),
        worker=(
            *("-m", "oban", "start", "--dsn", "{BENCH_DATABASE_URL}", "--queues", "default:{concurrency}"),
            # Without --cron-modules, oban imports the whole repository in search of schedules.
            *("--node", "{name}", "--log-level", "WARNING", "--cron-modules", "benchmarks.apps.oban_app"),
        ),
        unfinished_sql="SELECT EXISTS (SELECT 1 FROM oban_jobs WHERE state IN ('available', 'executing'))",
        tuning="async handler; defaults",
        defaults=Defaults(
            worker=(
                *("-m", "oban", "start", "--dsn", "{BENCH_DATABASE_URL}"),
                *("--queues", "default:{concurrency}", "--node", "{name}"),
                *("--cron-modules", "benchmarks.apps.oban_app"),
            ),
            tuned="logging at WARNING; its concurrency has no default, and is ten in both",
        ),
    ),
    Contestant(
        name="chancy",
        app="chancy_app",
        packages=("chancy",),
        worker=("-m", "benchmarks.apps.chancy_app"),
        unfinished_sql="SELECT EXISTS (SELECT 1 FROM chancy_jobs WHERE state IN ('pending', 'running'))",
        tuning="async handler, eager polling; results are written once a second",
        defaults=Defaults(
            worker=("-m", "benchmarks.apps.chancy_app"),
            tuned="ten async jobs (default: a process for each core); eager polling (default: every 5 s); "
            "no log line for each job",
            max_jobs=8,
        ),
    ),
    Contestant(
        name="procrastinate",
        app="procrastinate_app",
        packages=("procrastinate",),
        worker=(
            *("-m", "procrastinate", "--app", "benchmarks.apps.procrastinate_app.app"),
            *("--log-level", "warning", "worker", "--concurrency", "{concurrency}", "--name", "{name}"),
        ),
        unfinished_sql="SELECT EXISTS (SELECT 1 FROM procrastinate_jobs WHERE status IN ('todo', 'doing'))",
        max_jobs=3_000,
        tuning="async task; defaults; no fence",
        defaults=Defaults(
            worker=("-m", "procrastinate", "--app", "benchmarks.apps.procrastinate_app.app", "worker"),
            tuned="concurrency of ten (default: 1); logging at WARNING",
            max_jobs=1_000,
        ),
    ),
    Contestant(
        name="django-tasks-db",
        app="django_tasks",
        packages=("django-tasks-db", "Django"),
        worker=(
            "-m",
            "django",
            "db_worker",
            "--no-startup-delay",
            "--interval",
            "0.1",
            "--verbosity",
            "0",
            "--worker-id",
            "{name}",
        ),
        environment={"BENCH_APP": "django_tasks_db"},
        unfinished_sql=(
            "SELECT EXISTS (SELECT 1 FROM django_tasks_database_dbtaskresult "
            "WHERE status IN ('READY', 'RUNNING'))"
        ),
        max_jobs=2_000,
        polls=True,
        tuning="one job at a time for each worker, as it has to be; looks every 0.1 s; no fence",
        defaults=Defaults(
            worker=("-m", "django", "db_worker"),
            tuned="polls every 0.1 s (default: 1 s); no log line for each job",
            max_jobs=300,
        ),
    ),
    Contestant(
        name="django-ox",
        app="ox",
        packages=("django-ox", "Django"),
        worker=(
            *("-m", "django", "ox_worker", "--verbosity", "0"),
            *("--concurrency", "{concurrency}", "--interval", "0.1"),
        ),
        environment={"BENCH_APP": "django_ox"},
        unfinished_sql="SELECT EXISTS (SELECT 1 FROM django_ox_oxtask WHERE status IN ('READY', 'RUNNING'))",
        max_jobs=2_000,
        polls=True,
        tuning="threads; looks every 0.1 s",
        defaults=Defaults(
            worker=("-m", "django", "ox_worker"),
            tuned="ten threads (default: 1); polls every 0.1 s (default: 1 s); no log line for each job",
            max_jobs=300,
        ),
    ),
    Contestant(
        name="steady-queue",
        app="django_tasks",
        packages=("steady-queue", "Django"),
        worker=("-m", "django", "steady_queue"),
        environment={"BENCH_APP": "steady_queue"},
        unfinished_sql="SELECT EXISTS (SELECT 1 FROM steady_queue_job WHERE finished_at IS NULL)",
        max_jobs=2_000,
        polls=True,
        tuning="threads, no dispatcher, no scheduler; looks every 0.1 s; no fence",
        defaults=Defaults(
            worker=("-m", "django", "steady_queue"),
            tuned="ten threads (default: 3); no dispatcher or scheduler",
            max_jobs=300,
        ),
    ),
    *(
        Contestant(
            name=f"dramatiq-{service}",
            app="dramatiq_app",
            packages=("dramatiq", client),
            service=service,
            worker=(
                *("-m", "dramatiq", "benchmarks.apps.dramatiq_app"),
                *("--processes", "1", "--threads", "{concurrency}"),
            ),
            tuning="threads; defaults; keeps no record of what is done",
            defaults=Defaults(
                worker=("-m", "dramatiq", "benchmarks.apps.dramatiq_app"),
                tuned="one process with ten threads (default: one for each core, with eight)",
                fork_count=os.cpu_count(),
            ),
        )
        for service, client in (("rabbitmq", "pika"), ("redis", "redis"))
    ),
    *(
        Contestant(
            name=f"celery-{service}",
            app="celery_app",
            packages=("celery", client),
            service=service,
            worker=(
                *("-m", "celery", "--app", "benchmarks.apps.celery_app", "--quiet", "worker"),
                *("--concurrency", "{concurrency}", "--hostname", "{name}", "--loglevel", "WARNING"),
            ),
            forks=True,
            tuning="forked processes; no results; acknowledges before it runs a job, as by default",
            defaults=Defaults(
                worker=("-m", "celery", "--app", "benchmarks.apps.celery_app", "worker", "-n", "{name}"),
                tuned="ten processes (default: one for each core)",
                fork_count=os.cpu_count(),
            ),
        )
        for service, client in (("rabbitmq", "amqp"), ("redis", "redis"))
    ),
    Contestant(
        name="raw-psycopg",
        app="raw_psycopg",
        packages=("psycopg",),
        worker=("-m", "benchmarks.apps.raw_psycopg", "{name}"),
        unfinished_sql=RAW_UNFINISHED_SQL,
        tuning="no queue but the limit: claim 250, settle 250 with a fence, no handler, no history",
    ),
    Contestant(
        name="raw-django",
        app="raw_django",
        packages=("Django", "psycopg"),
        worker=("-m", "benchmarks.apps.raw_django", "{name}"),
        unfinished_sql=RAW_UNFINISHED_SQL,
        tuning="the same on Django's cursor, with the jobs on threads",
    ),
    Contestant(
        name="django-orm",
        app="orm_insert",
        packages=("Django", "psycopg"),
        environment={"BENCH_APP": "django_backwave"},
        tuning="no queue but a bare insert of the same row by Django's ORM; only for --enqueue",
    ),
)
BY_NAME: dict[str, Contestant] = {contestant.name: contestant for contestant in ALL_CONTESTANTS}
BACKWAVE = BY_NAME["django_backwave"]
PUBLISHED_NAME = "django-backwave"
#: django_backwave with an application table and the jobs of `project.workloads`.
BACKWAVE_WORKLOADS = replace(BACKWAVE, app="workloads")


def with_published_name(text: str) -> str:
    """Spell our contestant as pip does, like the other queues. Raw results have its import name."""
    return text.replace(BACKWAVE.name, PUBLISHED_NAME)


def select_contestants(names: Iterable[str] | None) -> list[Contestant]:
    """Return the contestants of these names, or all.

    Raises ValueError for a name that is not known.
    """
    if names is None:
        return list(ALL_CONTESTANTS)
    wanted = dict.fromkeys(name.replace(PUBLISHED_NAME, BACKWAVE.name) for name in names)
    unknown = [name for name in wanted if name not in BY_NAME]
    if unknown:
        raise ValueError(f"Unknown contestant {unknown[0]!r}. Known are {', '.join(BY_NAME)}.")
    return [BY_NAME[name] for name in wanted]
