"""Private names that a running web process of 1.1.0 needs after an upgrade in place.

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
