"""On PostgreSQL, a prune loads no instances, unless the project's receivers or relations need them."""

from unittest import mock

import pytest
from django.db.models import CASCADE
from django.db.models.signals import post_delete, pre_delete

from django_backwave.models import Attempt, Job, Tag
from django_backwave.store.maintenance.retention import prune
from tests.app.models import Export, Invoice
from tests.support.factories import claimed_job, make_report, now_plus, ready_job, settle_reports

pytestmark = [pytest.mark.django_db, pytest.mark.only_on("postgres")]


@pytest.fixture(autouse=True)
def only_cascading_relations(monkeypatch):
    """The test project's SET_NULL and PROTECT make every other test's prune use Django's collector."""
    for model in (Export, Invoice):
        relation = model._meta.get_field("job").remote_field
        monkeypatch.setattr(relation, "on_delete", CASCADE)


@pytest.fixture
def finished_job_id():
    claimed = claimed_job(tags=(("", "old"),))
    settle_reports(make_report(claimed))
    Export.objects.create(job_id=claimed.job_id)
    return claimed.job_id


def prune_finished_jobs():
    return prune(keep_done=1, keep_dead=1, using="default", now=now_plus(10**6))


def test_job_and_its_dependent_rows_are_deleted_without_loading_it(finished_job_id):
    waiting = ready_job(tags=(("", "new"),))
    export = Export.objects.create(job=waiting)

    with mock.patch.object(Job, "__init__", side_effect=AssertionError("a job was loaded")):
        assert prune_finished_jobs() == 1

    assert Job.objects.get() == waiting
    assert Export.objects.get() == export
    assert Tag.objects.get().value == "new"
    assert not Attempt.objects.exists()


@pytest.mark.parametrize("signal", [pre_delete, post_delete], ids=["pre_delete", "post_delete"])
@pytest.mark.parametrize("model", [Job, Attempt, Export])
def test_receiver_still_gets_its_instance(finished_job_id, signal, model):
    deleted = []

    def note_job_id(instance, **_):
        deleted.append(getattr(instance, "job_id", instance.pk))

    signal.connect(note_job_id, sender=model)
    try:
        assert prune_finished_jobs() == 1
    finally:
        signal.disconnect(note_job_id, sender=model)

    assert deleted == [finished_job_id]
