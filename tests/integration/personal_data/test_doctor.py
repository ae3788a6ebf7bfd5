"""The doctor says which encryption keys are still needed, and which are missing."""

from datetime import date, timedelta

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_backwave import Secret, schedules, send_event
from django_backwave.monitoring.doctor import CheckLimits, Severity, encryption_keys
from django_backwave.monitoring.doctor.diagnosis import run_all_checks
from django_backwave.testing import run_jobs
from tests.integration.personal_data.support import MARKER, NEW_KEY, OLD_KEY, use_keys

pytestmark = pytest.mark.django_db

EVERYTHING = "2 schedules, 3 unfinished jobs, 1 dead letter"


def key_results(**limits):
    results = run_all_checks(known=[], limits=CheckLimits(**limits), using="default")
    return {each.check: each for each in results if each.check.endswith("-keys")}


@pytest.fixture
def secrets_of_old_key(jobs):
    """Secrets in each place that stores some, and in jobs that no longer need their key."""
    for name in ("first", "second"):
        schedules.put(name, jobs.connect, "0 * * * *", args=[7, MARKER])
    jobs.connect.enqueue(7, MARKER)
    jobs.connect.enqueue(7, MARKER).cancel()
    jobs.refuse.enqueue(MARKER)
    jobs.keep_secret_across_sleep.enqueue()
    waiting_for_event = jobs.leak_value_of_event.enqueue()
    run_jobs()
    send_event(waiting_for_event, "token", Secret(MARKER))
    jobs.record_arguments.using(run_after=timedelta(hours=1)).enqueue(Secret("one"), Secret("two"))
    jobs.record_arguments.enqueue({"$secret": "only-a-dict"}, date(2027, 1, 1))


@pytest.mark.usefixtures("secrets_of_old_key")
def test_note_counts_what_needs_each_older_key(jobs, settings):
    unused_key = NEW_KEY.replace("b", "c")
    use_keys(settings, NEW_KEY, OLD_KEY, unused_key)
    jobs.connect.enqueue(7, MARKER)

    results = key_results()

    assert (results["missing-keys"].severity, results["older-keys"].severity) == (Severity.OK, Severity.NOTE)
    assert f"[1] is needed by {EVERYTHING}." in results["older-keys"].text
    assert "[2] is needed by no schedule" in results["older-keys"].text


@pytest.mark.usefixtures("secrets_of_old_key")
def test_secrets_of_a_removed_key_are_a_warning(settings):
    assert {each.severity for each in key_results().values()} == {Severity.OK}
    use_keys(settings, NEW_KEY)

    result = key_results()["missing-keys"]

    assert result.severity is Severity.WARNING
    assert f"{EVERYTHING}: stored:" in result.text
    assert not any(each in result.text for each in (MARKER, NEW_KEY, OLD_KEY))


@pytest.mark.parametrize(("count", "is_partial"), [(2, False), (3, True)])
def test_reads_that_stop_early_are_noted(jobs, settings, monkeypatch, count, is_partial):
    monkeypatch.setattr(encryption_keys, "ROWS_MULTIPLIER", 1)
    for _ in range(count):
        jobs.connect.enqueue(7, MARKER)
    use_keys(settings, NEW_KEY, OLD_KEY)

    results = key_results(rows=2)

    assert "needed by 2 unfinished jobs" in results["older-keys"].text
    assert ["Raise --rows" in each.text for each in results.values()] == [is_partial] * 2
    assert results["missing-keys"].severity is (Severity.NOTE if is_partial else Severity.OK)


def test_dict_that_only_looks_like_a_secret_needs_no_key(jobs):
    jobs.record_arguments.enqueue({"$secret": "name-in-the-vault"})

    assert key_results()["missing-keys"].severity is Severity.OK


def test_malformed_key_makes_the_checks_unavailable(jobs, settings):
    jobs.connect.enqueue(7, MARKER)
    use_keys(settings, "malformed")

    assert {each.severity for each in key_results().values()} == {Severity.UNAVAILABLE}


def test_project_without_keys_reads_nothing_for_them(jobs, settings):
    use_keys(settings)
    jobs.record_arguments.enqueue()

    with CaptureQueriesContext(connection) as queries:
        assert key_results() == {}

    assert not any("$secret" in each["sql"] for each in queries)
