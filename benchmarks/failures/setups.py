"""The rows of the table: each queue with its defaults, and set up as its docs recommend for reliability."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from benchmarks.contestants import BACKWAVE_WORKER, BY_NAME, Contestant

#: How many jobs a worker runs concurrently: those of the trial, and one more.
CONCURRENCY = 4
#: Seconds of a lease that covers the long outage.
LONG_LEASE = 180
#: Celery's visibility timeout in the reliable setup. It must be longer than the longest job.
VISIBILITY_TIMEOUT = 120


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """One queue with one configuration.

    queue     the name of the contestant, as for `--only`
    app       the module in `apps/failures`
    worker    arguments for Python, as for a contestant
    workers   how many workers it takes to run the trial's jobs concurrently
    reliable  whether the app and the settings follow the advice in the queue's docs
    timer     seconds after which the queue takes a job back from a silent worker; None if it never does
    """

    name: str
    queue: str
    app: str
    worker: tuple[str, ...]
    timer: int | None
    workers: int = 1
    reliable: bool = False
    environment: Mapping[str, str] = field(default_factory=dict)

    @property
    def needs_redis(self) -> bool:
        """Whether the jobs are kept in Redis."""
        return BY_NAME[self.queue].service == "redis"

    def contestant(self) -> Contestant:
        """Return the contestant that runs this setup. It is on PostgreSQL, at least for the ledger."""
        return replace(
            BY_NAME[self.queue],
            app=f"failures.{self.app}",
            worker=self.worker,
            service="postgres",
            environment={
                "DJANGO_SETTINGS_MODULE": "benchmarks.project.failure_settings",
                "BENCH_QUEUE": self.queue,
                "BENCH_RELIABLE": "1" if self.reliable else "",
                **self.environment,
            },
        )


BACKWAVE = Setup(
    name="django_backwave", queue="django_backwave", app="backwave", worker=BACKWAVE_WORKER, timer=60
)
OX = Setup(
    name="django-ox",
    queue="django-ox",
    app="django_tasks",
    worker=("-m", "django", "ox_worker", "--concurrency", "{concurrency}"),
    timer=300,
)
PGQUEUER = Setup(
    name="pgqueuer",
    queue="pgqueuer",
    app="pgqueuer_app",
    worker=("-m", "benchmarks.apps.failures.pgqueuer_app"),
    timer=30,
)
PROCRASTINATE = Setup(
    name="procrastinate",
    queue="procrastinate",
    app="procrastinate_app",
    worker=("-m", "django", "procrastinate", "worker", "--concurrency", "{concurrency}"),
    timer=None,
)
TASKS_DB = Setup(
    name="django-tasks-db",
    queue="django-tasks-db",
    app="django_tasks",
    worker=("-m", "django", "db_worker"),
    workers=3,
    timer=None,
)
CELERY = Setup(
    name="celery-redis",
    queue="celery-redis",
    app="celery_app",
    worker=(
        *("-m", "celery", "--app", "benchmarks.apps.failures.celery_app", "worker"),
        *("--concurrency", "{concurrency}", "--hostname", "{name}", "--loglevel", "INFO"),
    ),
    timer=3600,
)

SETUPS = (
    BACKWAVE,
    replace(
        BACKWAVE,
        name=f"django_backwave, `LEASE` {LONG_LEASE}",
        worker=(*BACKWAVE.worker, "--lease", str(LONG_LEASE)),
        timer=LONG_LEASE,
    ),
    replace(
        BACKWAVE,
        name=f"django_backwave, `LEASE` {LONG_LEASE}, `--take-over`",
        worker=(*BACKWAVE.worker, "--lease", str(LONG_LEASE), "--take-over"),
        timer=LONG_LEASE,
    ),
    replace(
        BACKWAVE,
        name="django_backwave, atomic",
        worker=(*BACKWAVE.worker, "--processes", "1"),
        reliable=True,
    ),
    OX,
    replace(
        OX,
        name="django-ox, reliable",
        worker=(*OX.worker, "--lock-timeout", str(LONG_LEASE)),
        reliable=True,
        timer=LONG_LEASE,
    ),
    PGQUEUER,
    replace(PGQUEUER, name="pgqueuer, reliable", reliable=True),
    PROCRASTINATE,
    # A worker counts as stalled after 30 seconds, and the task that looks for those runs every minute.
    replace(PROCRASTINATE, name="procrastinate, reliable", reliable=True, timer=90),
    TASKS_DB,
    CELERY,
    replace(
        CELERY,
        name="celery-redis, reliable",
        reliable=True,
        environment={"REMAP_SIGTERM": "SIGQUIT"},
        timer=VISIBILITY_TIMEOUT,
    ),
)
