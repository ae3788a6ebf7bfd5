"""Which test belongs to which part, and on which databases it runs; `tests/run.py` runs the parts.

first       `make test`: all tests that hold a guarantee, each feature's main quick ones, and the samples
rest        `make test-rest`, and so `.ci/run`: all others, but for the next part
extra       `make test-extra`, and so `.ci/run --full`: tests marked `extra`, and some repeats
processes   all tests that start processes, of whatever part; for finding unsteady ones

A *repeat* is a run on a server of a test that SQLite runs too.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parent

FIRST, REST, EXTRA, PROCESSES = "first", "rest", "extra", "processes"

#: Each test is in exactly one of these.
WHOLE = (FIRST, REST, EXTRA)
PARTS = (*WHOLE, PROCESSES)

#: These are about a worker's threads and processes, and hardly about its database.
THREADS_AND_PROCESSES = (
    "worker/test_annotations.py",
    "worker/test_async.py",
    "worker/test_farewell.py",
    "worker/test_memory.py",
    "worker/test_pauses.py",
    "worker/test_reload.py",
    "worker/test_schemas.py",
    "worker/test_supervisor.py",
    "worker/test_time_outs.py",
)

#: Files and folders that run on some databases only.
WHERE = {
    # These know no database, so once is enough.
    ("sqlite",): (
        "browser",
        "celery_tasks/test_checks.py",
        "celery_tasks/test_tracking.py",
        "chaos/test_checker.py",
        "clusters",
        "commands/test_manifest.py",
        "core",
        "docs",
        "example/test_demo.py",
        "example/test_gateway.py",
        "example/test_shop.py",
        "fuzz/test_payload.py",
        "monitoring/test_prometheus.py",
        "monitoring/test_traces.py",
        "test_architecture.py",
        "test_benchmarks.py",
        "test_mutate.py",
        "test_packaging.py",
        "test_parts.py",
        "test_report.py",
        "test_run.py",
        "testing/test_plugin.py",
        "typing",
    ),
    # These are about RabbitMQ, and the other tests with a broker run on PostgreSQL too.
    ("postgres",): ("bridge/test_link.py",),
    # MySQL takes the same paths there as SQLite.
    ("sqlite", "postgres"): THREADS_AND_PROCESSES,
}

#: Each test of these is quick, but together they would take `make test` past its five minutes.
NOT_FIRST = (
    "admin/test_annotations.py",
    "admin/test_finding.py",
    "admin/test_identity.py",
    "admin/test_operate.py",
    "admin/test_paging.py",
    "admin/test_rows.py",
    "admin/test_schedules.py",
    "api/test_checks.py",
    "api/test_checks_databases.py",
    "api/test_lost.py",
    "api/test_payload.py",
    "api/test_schema.py",
    "api/test_values.py",
    "arguments/test_features.py",
    "bridge/test_content.py",
    "bridge/test_handlers.py",
    "bridge/test_operating.py",
    "bridge/test_outbox.py",
    "bridge/test_outbox_order.py",
    "celery_tasks/test_checks.py",
    "celery_tasks/test_crossings.py",
    "celery_tasks/test_running.py",
    "celery_tasks/test_sending.py",
    "celery_tasks/test_tracking.py",
    "contract/test_places.py",
    "core/test_dispatch.py",
    "core/test_driver_properties.py",
    "core/test_limits.py",
    "core/test_signature.py",
    "docs/test_docstrings.py",
    "docs/test_pages.py",
    "latches/test_discard.py",
    "latches/test_requeue.py",
    "latches/test_transactions.py",
    "limits/test_costs.py",
    "limits/test_deploys.py",
    "limits/test_operating.py",
    "limits/test_turns.py",
    "monitoring/test_limits.py",
    "monitoring/test_overview.py",
    "monitoring/test_queue_table.py",
    "monitoring/test_traces.py",
    "monitoring/test_ways.py",
    "schedules/test_declaring.py",
    "schedules/test_deploys.py",
    "schedules/test_hanging.py",
    "schedules/test_looks.py",
    "schedules/test_windows.py",
    "schedules/test_wording.py",
    "shards/test_celery.py",
    "shards/test_commands.py",
    "simulation/test_simulation.py",
    "steps/test_deploys.py",
    "steps/test_operating.py",
    "store/test_adjust.py",
    "store/test_again.py",
    "store/test_again_plans.py",
    "store/test_arrays.py",
    "store/test_awaited.py",
    "store/test_costs.py",
    "store/test_doctor.py",
    "store/test_failpoints.py",
    "store/test_field.py",
    "store/test_keys_members.py",
    "store/test_keys_races.py",
    "store/test_lateness.py",
    "store/test_matching.py",
    "store/test_mutation.py",
    "store/test_notify.py",
    "store/test_operate.py",
    "store/test_plans_kept.py",
    "store/test_prepared.py",
    "store/test_unreadable.py",
    "test_architecture.py",
    "test_benchmarks.py",
    "testing/test_clock.py",
    "testing/test_plugin.py",
    "testing/test_schemas.py",
    "why/test_latches.py",
    "why/test_limits.py",
    "why/test_locks.py",
    "why/test_schedules.py",
    "worker/test_memory.py",
    "worker/test_runner_parts.py",
)

#: The only repeats in the first part are the guarantees and the quick tests of a job's way through the store.
REPEATED_FIRST = tuple(
    f"store/test_{name}.py"
    for name in ("enqueue", "claim", "turn", "heartbeat", "fence", "settle", "atomic", "expire")
)

_THROUGH_THE_ORM = ("admin", "commands", "contract", "example", "testing")
# The guarantees' own tests run these features on every server.
_RULES_NOT_SQL = (
    "latches/test_api.py",
    "limits/test_api.py",
    "limits/test_turns.py",
    "schedules/test_deploys.py",
    "schedules/test_looks.py",
)
# These are about Python code, and `tests/store` runs the SQL behind it on every server.
_PYTHON_NOT_SQL = (
    *(f"api/test_{name}.py" for name in ("backoff", "handles", "hooks", "names")),
    "arguments/test_features.py",
    "celery_tasks/test_crossings.py",
    "celery_tasks/test_running.py",
    "schedules/test_windows.py",
    "steps/test_deploys.py",
    "worker/test_leftovers.py",
)
# Real workers run these on SQLite and PostgreSQL, and the guarantees' own tests kill and race them on MySQL.
_WITH_WORKERS = (
    *(f"{folder}/test_workers.py" for folder in ("latches", "limits", "schedules")),
    "arguments/test_worker.py",
    "worker/test_atomic.py",
    "worker/test_crashes.py",
)
_FUZZ = ("fuzz/test_admin.py", "fuzz/test_commands.py", "fuzz/test_garbage.py", "fuzz/test_others.py")

#: Files and folders whose repeats are in the extra part.
REPEATED_IN_EXTRA = {
    "postgres": (
        *_THROUGH_THE_ORM,
        *_FUZZ,
        *_RULES_NOT_SQL,
        *_PYTHON_NOT_SQL,
        *THREADS_AND_PROCESSES,
        "bridge/test_operating.py",
        "celery_tasks/test_workers.py",
        "monitoring/test_limits.py",
        "monitoring/test_overview.py",
        "monitoring/test_ways.py",
        "simulation/test_schedules.py",
        "store/test_keys_model.py",
        "worker/test_aliases.py",
        "worker/test_runners.py",
    ),
    "mysql": (
        *_THROUGH_THE_ORM,
        *_FUZZ,
        *_RULES_NOT_SQL,
        *_PYTHON_NOT_SQL,
        *_WITH_WORKERS,
        "api",
        "bridge",
        "celery_tasks/test_workers.py",
        "monitoring",
        "shards",
        "store/test_doctor.py",
        "store/test_keys_model.py",
        "why",
        "worker/test_prefetch.py",
        "worker/test_aliases.py",
        "worker/test_jobs.py",
        "worker/test_runners.py",
        "worker/test_waiting.py",
    ),
}


#: Slow tests of which PostgreSQL's run is enough, except in the extra part.
EXTRA_ON_SQLITE = (
    "bridge/test_consumers.py",
    "bridge/test_senders.py",
    "bridge/test_speed.py",
    "shards/test_workers.py",
    "simulation/test_graphs.py",
    "simulation/test_limits.py",
)


def runs_on(file: Path, database: str) -> bool:
    """Say whether a file or folder is collected on a database."""
    return all(database in databases or not _is_in(file, names) for databases, names in WHERE.items())


@cache  # each process asks this many times for each of thousands of tests
def _is_in(file: Path, names: tuple[str, ...]) -> bool:
    return any(f"{file}/".startswith(f"{TESTS}/{name}/") for name in names)


def needs_database(item: pytest.Function) -> bool:
    """Say whether a test can tell one database from another. Any other test runs on SQLite alone."""
    marked = any(map(item.get_closest_marker, ("django_db", "only_on", "guarantee", "process")))
    return marked or "django_db_setup" in item.fixturenames or bool(getattr(item.cls, "databases", None))


def part_of(item: pytest.Item, database: str) -> str:
    """Return the part that has a test on a database."""
    marked = item.get_closest_marker
    only_on = marked("only_on")
    repeat = (
        database != "sqlite" and runs_on(item.path, "sqlite") and (not only_on or "sqlite" in only_on.args)
    )
    if marked("guarantee"):
        return FIRST
    if marked("extra") or (repeat and _is_in(item.path, REPEATED_IN_EXTRA[database])):
        return EXTRA
    if database == "sqlite" and _is_in(item.path, EXTRA_ON_SQLITE) and marked("slow"):
        return EXTRA
    if repeat:
        return FIRST if _is_in(item.path, REPEATED_FIRST) and not marked("slow") else REST
    later = _is_in(item.path, NOT_FIRST) or (marked("slow") and not marked("sample"))
    return REST if later else FIRST


def belongs(item: pytest.Item, part: str, database: str) -> bool:
    """Say whether a test is in a part."""
    return bool(item.get_closest_marker("process")) if part == PROCESSES else part_of(item, database) == part
