"""A job that was moved is one job under all of its names, for pauses and for filters."""

import pytest

from django_backwave import JobState, operations, why
from django_backwave.client import registry
from django_backwave.models import Job, Pause
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.testing import run_jobs
from tests.admin.conftest import admin_url, staff_client
from tests.app.jobs import add
from tests.operations.moved_job import NEW, OLD, invoice

pytestmark = pytest.mark.django_db

either_name = pytest.mark.parametrize("name", [NEW, OLD])


@pytest.fixture
def jobs_under_each_alias():
    """A job under each of the names, and behind them one of another job."""
    made = invoice.enqueue(), invoice.enqueue(), add.enqueue(1, 2)
    Job.objects.filter(pk=made[0].id).update(name=OLD)
    return made


@either_name
def test_pause_covers_name_and_alias_and_shows_in_why_and_metrics(jobs_under_each_alias, name):
    operations.pause(name=name)

    assert [why(each).reasons[0].code for each in jobs_under_each_alias[:2]] == ["name-paused"] * 2
    assert Metrics("default").paused.names == {NEW, OLD}
    assert len(run_jobs()) == 1
    assert operations.resume(name=({NEW, OLD} - {name}).pop()).name == "RESUMED"
    assert len(run_jobs()) == 2


def test_pause_created_before_a_rename_applies_to_the_new_name(jobs_under_each_alias, monkeypatch):
    with monkeypatch.context() as before:
        before.setattr(registry._registry, "_tasks", {OLD: add})
        operations.pause(name=OLD)

    assert len(run_jobs()) == 1


def test_admin_resume_removes_the_pauses_of_name_and_alias():
    operations.pause(name=NEW), operations.pause(name=OLD), operations.pause(queue=OLD)

    staff_client("root", superuser=True).post(admin_url("pause", "resume"), {"kind": "name", "target": NEW})

    assert list(Pause.objects.values_list("kind", "target")) == [("queue", OLD)]


@either_name
def test_bulk_operation_filters_match_name_and_alias(jobs_under_each_alias, name):
    assert sum(operations.cancel_matching(name=name).counts.values()) == 2
    assert sum(operations.requeue_matching(name=name, state=JobState.CANCELLED).counts.values()) == 2
    Job.objects.update(state=JobState.DEAD_LETTERED)
    assert sum(operations.discard_matching(name=name).counts.values()) == 2


@pytest.mark.parametrize("query", [{"job": NEW}, {"name": "billing."}, {"name": "shop.bi"}])
def test_admin_filters_match_name_and_alias(jobs_under_each_alias, query):
    root = staff_client("root", superuser=True)

    assert len(root.get(admin_url("job", "changelist"), query).context["cl"].result_list) == 2
    assert root.get(admin_url("job", "matching_cancel"), query).context["total"] == "2 jobs"
