"""The modules and folders from which `make test` takes its tests: a sample of every feature.

It imports no others, because collecting the whole suite in each process would cost more than most tests.
Within these paths, the markers decide. `make test-rest` runs whatever is not listed here.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]

_ON_SQLITE = (
    "admin/test_pages.py",
    "admin/test_themes.py",
    "alerts/test_digests.py",
    "amqp/test_publishing.py",
    "checks/test_checks.py",
    "client/arguments/test_codec.py",
    "client/arguments/test_declared_classes.py",
    "client/arguments/test_objects.py",
    "client/test_backend.py",
    "client/test_context.py",
    "client/test_decorator_keywords.py",
    "client/test_discovery.py",
    "client/test_enqueue_outcome.py",
    "client/test_handler_notes.py",
    "client/test_handles.py",
    "client/test_hooks.py",
    "client/test_jobs.py",
    "client/test_keys.py",
    "client/test_prepared_enqueue.py",
    "client/test_receipts.py",
    "client/test_registry.py",
    "client/test_replace_expiry.py",
    "client/test_results.py",
    "client/test_tags.py",
    "client/test_time_options.py",
    "client/test_wait_for_result.py",
    "conformance/test_g01_transactional_enqueue.py",
    "conformance/test_g04_the_fence.py",
    "conformance/test_g07_atomic_jobs.py",
    "contract/django_tasks",
    "contract/test_packaging.py",
    "contrib/celery/test_discovery_repeats.py",
    "contrib/celery/test_running.py",
    "contrib/celery/test_start_marks.py",
    "contrib/test_traces.py",
    "core/test_driver.py",
    "core/test_graceful_stop.py",
    "core/test_job_streams.py",
    "core/test_jsontext.py",
    "core/test_keys.py",
    "core/test_notifications.py",
    "core/test_outcome.py",
    "core/test_prefetch.py",
    "core/test_retry_policy.py",
    "core/test_states.py",
    "core/test_timeouts.py",
    "core/test_user_input.py",
    "docs/test_loops_examples.py",
    "docs/test_problems.py",
    "docs/test_queries.py",
    "docs/test_reference.py",
    "features/logs/test_workers.py",
    "features/runners/test_runner_startup.py",
    "features/schedules/test_rules.py",
    "features/schedules/test_stored_schedules.py",
    "features/schedules/test_workers.py",
    "features/steps/test_steps.py",
    "features/steps/test_store.py",
    "integration/example/test_gateway.py",
    "integration/personal_data/test_manual.py",
    "integration/shards/test_operations.py",
    "kept",
    "management/test_manifest.py",
    "management/test_output.py",
    "management/test_prune.py",
    "management/test_queues.py",
    "management/test_reloader.py",
    "management/test_status.py",
    "management/test_with_option.py",
    "monitoring/doctor/test_command.py",
    "monitoring/test_tally.py",
    "monitoring/why/test_causes.py",
    "monitoring/why/test_entry_points.py",
    "operations",
    "store/claim/test_claim.py",
    "store/claim/test_release.py",
    "store/claim/test_settle_and_claim.py",
    "store/enqueue/test_enqueue.py",
    "store/enqueue/unique/test_keys.py",
    "store/latches/test_on_dead_letter.py",
    "store/latches/test_workers.py",
    "store/limits/test_workers.py",
    "store/maintenance/test_expired_leases.py",
    "store/migrate/test_migration_rules.py",
    "store/operate/test_pause.py",
    "store/running",
    "store/sequences/test_options.py",
    "store/settle",
    "store/test_fence.py",
    "support",
    "testing/test_enqueued.py",
    "testing/test_likely_mistakes.py",
    "testing/test_plugin.py",
    "testing/test_run_jobs.py",
    "views/test_endpoints.py",
    "views/test_languages.py",
    "worker/database/test_connection_reset.py",
    "worker/processes/test_heartbeat_file.py",
    "worker/processes/test_supervisor.py",
    "worker/running/test_around_hooks.py",
    "worker/running/test_async.py",
    "worker/running/test_atomic.py",
    "worker/running/test_execution.py",
    "worker/running/test_slots.py",
    "worker/running/test_timeouts.py",
    "worker/test_crashes.py",
    "worker/test_django_signals.py",
    "worker/test_in_process.py",
    "worker/test_inline_signals.py",
    "worker/test_jobs.py",
    "worker/test_loggers.py",
    "worker/test_maintenance.py",
    "worker/test_schemas.py",
    "worker/test_tags.py",
    "worker/test_wait_for_result.py",
)

#: All guarantees, and a job's path through the store.
_ON_SERVERS = (
    "client/test_enqueue_outcome.py",
    "conformance",
    "integration/shards/test_alerts.py",
    "store/claim/test_claim.py",
    "store/claim/test_settle_and_claim.py",
    "store/enqueue/test_enqueue.py",
    "store/maintenance/test_expired_leases.py",
    "store/running/test_heartbeat.py",
    "store/settle",
    "store/test_fence.py",
    "worker/database/test_sessions.py",
    "worker/test_listener.py",
    "worker/test_wait_for_result.py",
)


@cache
def first_part_paths(database: str) -> frozenset[Path]:
    """Return the listed modules and folders for a database."""
    return frozenset(TESTS / name for name in (_ON_SQLITE if database == "sqlite" else _ON_SERVERS))


@cache
def is_listed_for_first_part(module: Path, database: str) -> bool:
    """Whether a test module is listed, by itself or with one of its folders."""
    return not first_part_paths(database).isdisjoint([module, *module.parents])
