"""No prune lets the jobs behind a dead letter run without it."""

from datetime import timedelta

import pytest
from django.utils import timezone

from django_backwave import JobState, job
from django_backwave.models import Job
from django_backwave.store.maintenance import retention
from django_backwave.testing import run_jobs
from tests.store.sequences.support import job_states, plain, planned_errors, sweep

pytestmark = [pytest.mark.django_db]


@job
def report(): ...


def dead_letter(customer):
    result = plain.enqueue(customer)
    planned_errors.append("dead")
    run_jobs(raise_errors=False)
    return result


def prune(function=retention.prune):
    return function(keep_done=None, keep_dead=1, using="default", now=timezone.now() + timedelta(days=9))


@pytest.mark.parametrize("state", [JobState.DEAD_LETTERED, JobState.QUARANTINED])
def test_dead_letter_stays_while_a_later_job_of_its_sequence_waits(state):
    blocking, alone = dead_letter("a"), dead_letter("b")
    Job.objects.update(state=state)
    later = plain.enqueue("a")
    plain.enqueue("c")

    assert prune(retention.count_prunable) == 1
    assert prune() == 1
    sweep()

    assert not Job.objects.filter(pk=alone.id).exists()
    assert job_states(later) == ["waiting"]
    blocking.discard()
    assert job_states(later) == ["ready"]


def test_dead_letter_is_pruned_once_the_later_jobs_have_dropped_out():
    dead_letter("a")
    Job.objects.filter(pk=plain.enqueue("a").id).update(state=JobState.CANCELLED)  # its entry is still there

    assert prune() == 1


def test_children_of_a_dead_letter_that_stays_go_on_waiting():
    child = report.using(after=dead_letter("a")).enqueue()
    plain.enqueue("a")

    prune()
    run_jobs()

    assert job_states(child) == ["waiting"]
