"""The system checks of databases and deployments: each message, and that good settings pass."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
from django.core.checks import run_checks
from django.db import DatabaseError, connections

from django_backwave.checks import (
    check_charsets,
    check_databases,
    check_deployment,
    check_options,
)
from django_backwave.models import Job
from tests.support.factories import ready_job

pytestmark = pytest.mark.repeat_on("postgres")


IMMEDIATE = "django.tasks.backends.immediate.ImmediateBackend"
OURS = "django_backwave.BackWaveBackend"


def check_ids(messages: list[Any]) -> list[str]:
    return [message.id.removeprefix("django_backwave.") for message in messages]


@pytest.fixture
def set_database_options(monkeypatch):
    """Return a function that changes the OPTIONS of the jobs' database, for the checks only."""
    connection = connections["default"]

    def change(vendor: str, **given: Any) -> None:
        settings_dict = {**connection.settings_dict, "OPTIONS": given}
        monkeypatch.setattr(connection, "settings_dict", settings_dict)
        monkeypatch.setattr(connection, "vendor", vendor, raising=False)

    return change


def test_the_tests_own_databases_pass():
    assert check_databases() == []


def test_deployment_checks_report_no_errors_in_the_test_settings():
    given = {message.id for message in run_checks(include_deployment_checks=True)}

    assert not any(str(name).startswith("django_backwave.E") for name in given)


@pytest.mark.parametrize("mode", [None, "DEFERRED", "EXCLUSIVE"])
def test_sqlite_without_immediate_transactions_is_warned_of(set_database_options, mode):
    set_database_options("sqlite", **({"transaction_mode": mode} if mode else {}))

    [message] = check_databases()

    assert check_ids([message]) == ["W003"]
    assert '"transaction_mode": "IMMEDIATE"' in message.hint


@pytest.mark.parametrize("mode", ["IMMEDIATE", "immediate"])
def test_sqlite_with_immediate_transactions_passes(set_database_options, mode):
    set_database_options("sqlite", transaction_mode=mode)

    assert check_databases() == []


def test_an_unknown_vendor_is_warned_of(set_database_options):
    set_database_options("cockroachdb")

    [warning] = check_databases()

    assert (check_ids([warning]), warning.is_serious()) == (["W034"], False)
    assert "'cockroachdb' is not supported" in warning.msg


class NoMigrationsRouter:
    """A router that keeps our tables out of the database that it sends our writes to."""

    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool | None:
        return False if app_label == "django_backwave" else None


def test_a_router_that_allows_no_tables_is_an_error(settings):
    settings.DATABASE_ROUTERS = [NoMigrationsRouter()]

    [message] = check_databases()

    assert check_ids([message]) == ["E006"]
    assert "the routers allow no migration of django_backwave there" in message.msg


@pytest.mark.only_on("mysql")
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("charset", "sql_mode", "expected"),
    [
        ("utf8", "NO_ENGINE_SUBSTITUTION", ["W047"]),
        ("utf8", "TRADITIONAL", []),
        ("utf8mb4", "NO_ENGINE_SUBSTITUTION", []),
    ],
)
def test_the_charset_is_reported_only_if_emoji_are_lost_silently(charset, sql_mode, expected):
    original = connections["default"]
    changed = connections["default"] = original.copy()
    changed.settings_dict["OPTIONS"] |= {"charset": charset, "sql_mode": sql_mode}
    try:
        messages = run_checks(tags=["database"], databases=["default"])
        assert check_charsets(databases=None) == []
        with suppress(DatabaseError):
            ready_job(payload='{"args": ["🎉"], "kwargs": {}}')
    finally:
        changed.close()
        connections["default"] = original

    assert [each for each in check_ids(messages) if not each.startswith("mysql.")] == expected
    assert (["????"] in [each.payload["args"] for each in Job.objects.all()]) is bool(expected)


def test_wrong_options_of_our_backend_are_errors(settings):
    """Each for itself, so that one run of the check tells them all."""
    settings.TASKS = {
        "default": {"BACKEND": OURS, "OPTIONS": {"retries": 3, "max_attempts": 0, "timeout": 60}},
        "plain": {"BACKEND": OURS},
        "other": {"BACKEND": IMMEDIATE, "OPTIONS": {"theirs": 1}},
    }

    unknown, wrong = check_options()

    assert check_ids([unknown, wrong]) == ["E005", "E005"]
    assert unknown.msg == (
        "TASKS['default']['OPTIONS'] has the unknown option 'retries'. The options are: max_attempts, "
        "backoff, lease, timeout, tasks, inline_signals."
    )
    assert wrong.msg == (
        "max_attempts of TASKS['default']['OPTIONS'] must be a whole number from 1 to 2,147,483,647, got 0."
    )


def test_options_that_are_no_dict_are_an_error(settings):
    settings.TASKS = {"default": {"BACKEND": OURS, "OPTIONS": ["max_attempts"]}}

    [message] = check_options()

    assert message.msg == "TASKS['default']['OPTIONS'] must be a dict, got ['max_attempts']."


def test_deployment_check_warns_about_immediate_backend(settings):
    settings.TASKS = {"default": {"BACKEND": OURS}, "old": {"BACKEND": IMMEDIATE}}

    [message] = check_deployment()

    assert check_ids([message]) == ["W005"]
    assert message.msg == f"TASKS['old'] is {IMMEDIATE}, which runs tasks inside the request."


def test_deployment_check_accepts_djangos_default_tasks_setting():
    assert check_deployment() == []


def test_with_django_tenants_the_app_must_be_shared(settings, monkeypatch):
    """Its router allows a shared app no migration while a command runs in a tenant's schema."""
    settings.DATABASE_ROUTERS = [NoMigrationsRouter()]
    monkeypatch.setattr(connections["default"], "schema_name", "acme", raising=False)

    settings.SHARED_APPS = ["customers"]
    [message] = check_databases()
    assert "put django_backwave in SHARED_APPS and not in TENANT_APPS" in message.hint

    settings.SHARED_APPS = ["customers", "django_backwave"]
    assert check_databases() == []
