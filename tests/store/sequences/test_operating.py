"""The advice about sequences works, and the filters, assertions and manifest know them."""

import json
from dataclasses import replace

import pytest

from django_backwave import operations, why
from django_backwave.exceptions import InvalidJob
from django_backwave.management.manifest import jobs as manifest
from django_backwave.testing import assert_enqueued, run_jobs
from tests.amqp.support import echo
from tests.monitoring.why.support import register_live_worker
from tests.store.sequences.support import job_states, keyed, plain, planned_errors

pytestmark = pytest.mark.django_db


def dead_letter(task, customer="a"):
    result = task.enqueue(customer)
    planned_errors.append("dead")
    run_jobs(raise_errors=False)
    return result


@pytest.mark.parametrize("unique_for", ["pending", "unless_failed"])
def test_why_advises_a_discard_if_the_dead_letters_key_waits_behind_it(unique_for):
    task = keyed.using(unique_for=unique_for)
    dead = dead_letter(task)
    waiting = [echo.using(after=[dead]).enqueue(1), plain.enqueue("a"), task.enqueue("a")]
    run_jobs()

    for job in (dead, *waiting):
        reasons = [each for each in why(job).reasons if each.code != "no-worker"]
        assert [each.remedy.split()[0] for each in reasons if each.remedy] == ["Discard"]
        assert not any(each.operation for each in reasons)
    operations.discard([dead.id], done=True)
    run_jobs()

    assert job_states(*waiting) == ["succeeded"] * 3


def test_why_advises_to_wait_if_the_keys_other_job_is_in_another_sequence():
    task = keyed.using(unique_for="pending")
    dead = dead_letter(task)
    task.using(sequence="other").enqueue("a")

    assert why(dead).reasons[-1].remedy.startswith("Wait for that job, or cancel it.")


def test_why_advises_workers_or_a_priority_for_a_sequence_in_a_busy_queue(clock):
    _, second = plain.enqueue("a"), plain.enqueue("a")
    clock.advance(hours=6)
    register_live_worker(now=None)

    assert "add workers, or give the sequence's jobs a higher priority" in why(second).reasons[-1].remedy


def test_cancel_matching_cancels_exactly_one_sequence():
    jobs = [plain.enqueue(customer) for customer in ("a", "a", "A", "ab")]

    operations.cancel_matching(sequence="c:a")

    assert job_states(*jobs) == ["cancelled", "cancelled", "ready", "ready"]


def test_requeue_and_discard_matching_change_only_their_sequence():
    jobs = [dead_letter(plain, customer) for customer in "abc"]

    operations.requeue_matching(sequence="c:a")
    operations.discard_matching(sequence="c:b")

    assert job_states(*jobs) == ["ready", "cancelled", "dead-lettered"]


@pytest.mark.parametrize("sequence", ["", 7, "a\0", "x" * 1000], ids=["empty", "number", "nul", "long"])
def test_an_invalid_sequence_filter_is_refused(sequence):
    with pytest.raises(InvalidJob, match="The sequence"):
        operations.cancel_matching(queue="default", sequence=sequence)


def sequence_of_customer(customer):
    return f"other:{customer}"


@pytest.mark.parametrize("sequence", ["other:a", sequence_of_customer])
def test_assert_enqueued_compares_the_sequence(sequence):
    plain.using(sequence=sequence).enqueue("a")

    assert_enqueued(plain.using(sequence=sequence), "a")
    with pytest.raises(AssertionError):
        assert_enqueued(plain.using(sequence="wrong"), "a")


@pytest.mark.parametrize("sequence", ["customer:{customer}", None])
def test_the_manifest_reports_a_renamed_or_removed_sequence(sequence):
    before = manifest.loads(manifest.dumps({"job": manifest._build_entry(plain)}))
    after = {"job": replace(before["job"], sequence=sequence)}

    [line] = manifest.find_breaking_changes(before, after)

    assert "the sequence changes from 'c:{customer}'" in line
    assert not manifest.is_up_to_date(before, after)


def test_a_manifest_that_recorded_no_sequences_stays_up_to_date():
    code = {"job": manifest._build_entry(plain)}
    content = json.loads(manifest.dumps(code))
    del content["sequences"]

    assert manifest.is_up_to_date(manifest.loads(json.dumps(content)), code)


def test_a_sequence_adds_no_field_to_a_job_which_the_previous_release_would_refuse():
    entry = manifest._build_entry(plain)
    text = manifest.dumps({"with": entry, "without": replace(entry, sequence=None)})

    jobs = json.loads(text)["jobs"]

    assert jobs["with"] == jobs["without"]


@pytest.mark.parametrize("sequences", [[], {"job": 7}])
def test_a_manifest_with_malformed_sequences_is_refused(sequences):
    content = json.loads(manifest.dumps({"job": manifest._build_entry(plain)}))

    with pytest.raises(ValueError, match="must be"):
        manifest.loads(json.dumps(content | {"sequences": sequences}))
