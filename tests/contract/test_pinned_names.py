"""Private names that 1.1.0's example project needs, or its running web process after an upgrade in place.

Such a process has loaded the old module early, and imports its caller from the new files.
"""

import pkgutil

import pytest


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("store.database.id_lists:can_delete_unread", id="operations.delete"),
        pytest.param("store.database.isolation:protective_level_in_options", id="system-checks"),
        pytest.param("alerts.decide:queues_with_stuck_digests", id="status-alert"),
    ],
)
def test_a_function_that_new_files_call_in_an_old_module_keeps_its_name(name):
    assert callable(pkgutil.resolve_name(f"django_backwave.{name}"))


@pytest.mark.parametrize(
    "name",
    [
        "client.jobs:BackWaveTask",
        "core.tally:TallyKey",
        "core.tally:minute_of",
        "management.arguments:int_parser",
        "management.safe_output:EscapingCommand",
        "system:start_process",
        "system:unsupported_python_reason",
    ],
)
def test_a_name_that_the_released_example_imports_keeps_its_path(name):
    assert callable(pkgutil.resolve_name(f"django_backwave.{name}"))
