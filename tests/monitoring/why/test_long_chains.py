"""A long chain of jobs is explained and drawn with few statements."""

from itertools import pairwise

import pytest

from django_backwave import JobState, why
from django_backwave.base.ids import new_id
from django_backwave.models import Job, Latch
from django_backwave.monitoring.reads.workflow import Workflow
from tests.support.factories import NOW, ready_job

pytestmark = pytest.mark.django_db


def create_chain(length, *, width=1):
    """Return the levels of a workflow in which each job waits for all jobs of the level before."""
    first = ready_job()
    columns = Job.objects.values().get(pk=first.pk) | {"state": JobState.WAITING}
    levels = [[first.pk], *([new_id() for _ in range(width)] for _ in range(length - 1))]
    Job.objects.bulk_create(Job(**columns | {"id": pk}) for level in levels[1:] for pk in level)
    Latch.objects.bulk_create(
        Latch(parent_id=parent, child_id=child, if_failed="wait")
        for parents, children in pairwise(levels)
        for parent in parents
        for child in children
    )
    return levels


@pytest.mark.parametrize("width", [1, 2])
def test_why_finds_the_failed_start_of_a_long_chain_with_few_queries(width, django_assert_max_num_queries):
    [first], *_, last = create_chain(1000, width=width)
    Job.objects.filter(pk=first).update(state=JobState.DEAD_LETTERED, finished_at=NOW)

    with django_assert_max_num_queries(40):
        reason = why(last[0]).reasons[0]

    assert (reason.code, reason.values["job"]) == ("after-dead", str(first))


def test_why_names_the_nearest_of_two_failed_ancestors():
    levels = create_chain(30)
    failed = Job.objects.filter(pk__in=levels[0] + levels[10])
    failed.update(state=JobState.DEAD_LETTERED, finished_at=NOW)

    assert why(levels[-1][0]).reasons[0].values["job"] == str(levels[10][0])


@pytest.mark.parametrize(("width", "start"), [(1, 0), (1, 400), (1, -1), (2, 400)])
def test_the_workflow_of_a_long_chain_is_read_with_few_queries(
    width, start, django_assert_max_num_queries, monkeypatch
):
    monkeypatch.setattr("django_backwave.monitoring.reads.workflow.MAX_SEARCH_SECONDS", 3600)
    levels = create_chain(1000, width=width)
    create_chain(10)

    with django_assert_max_num_queries(20):
        workflow = Workflow(levels[start][0], using="default")

    assert workflow.depths() == {pk.int: depth for depth, level in enumerate(levels, 1) for pk in level}


def test_the_page_of_a_job_in_a_long_chain_needs_few_queries(superuser, django_assert_max_num_queries):
    *_, [last] = create_chain(1000)

    with django_assert_max_num_queries(70):
        assert superuser.get(f"/admin/django_backwave/job/{last}/change/").status_code == 200
