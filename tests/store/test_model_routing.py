"""The models use the jobs' database unless the caller names another."""

import pytest
from django.apps import apps
from django.db import connections
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_backwave import JobState, job, on_shard
from django_backwave.models import Job, Lease, Pause, Tag
from django_backwave.testing import run_jobs
from tests.amqp.support import echo
from tests.app.models import Export
from tests.docs.code_blocks import find_code_block

pytestmark = pytest.mark.django_db(databases=["default", "other"])

MODELS = list(apps.get_app_config("django_backwave").get_models())


class EverythingToDefaultRouter:
    def db_for_read(self, model, **hints):
        return "default"

    db_for_write = db_for_read


class ReadFromOtherRouter:
    def db_for_read(self, model, **hints):
        return "other"


@pytest.fixture(params=[[], [EverythingToDefaultRouter()]], ids=["no router", "router for all models"])
def jobs_in_other(request, settings):
    settings.BACKWAVE = {"DATABASE": "other"}
    settings.DATABASE_ROUTERS = request.param


@job(takes_context=True, steps=["pauses"])
def list_paused_queues(context):
    names = []
    context.each("pauses", Pause.objects.all(), lambda pause: names.append(pause.target))
    return names


def new_pause():
    return Pause(kind="queue", target="mail", at=timezone.now())


@pytest.mark.usefixtures("jobs_in_other")
class TestWithTheSettingDatabase:
    def test_every_manager_names_the_jobs_database(self):
        managers = [manager for model in MODELS for manager in (model.objects, model._base_manager)]

        assert {manager.all().db for manager in managers} == {"other"}
        assert {model.objects.db for model in MODELS} == {"other"}

    def test_the_manuals_query_finds_an_unfinished_job(self):
        echo.enqueue(1)
        Job.objects.using("other").update(name="shop.jobs.send_receipt")
        *setup, query = find_code_block("deploying.md", "state__in=unfinished").splitlines()
        exec("\n".join(setup), names := {})  # noqa: S102

        assert eval(query, names) is True  # noqa: S307

    def test_reads_send_no_query_to_default(self):
        job_id = echo.using(tags=["vip"]).enqueue(1).id

        with CaptureQueriesContext(connections["default"]) as queries:
            assert Job.objects.only("pk").get().queue == "default"
            assert Job.objects.get().tags.get().value == "vip"
            assert len(Job.objects.prefetch_related("tags").get().tags.all()) == 1
            assert str(Tag.objects.get().job.pk) == job_id
            assert len(Job.objects.raw("SELECT id FROM django_backwave_job")) == 1
            Job(pk=job_id).refresh_from_db()

        assert list(queries) == []

    def test_writes_send_no_query_to_default(self):
        with CaptureQueriesContext(connections["default"]) as queries:
            (pause := new_pause()).save()
            Pause.objects.update(actor="ana")
            assert Pause.objects.using("other").get().actor == "ana"
            Pause(pk=pause.pk).delete()
            Pause.objects.create(kind="queue", target="crm", at=timezone.now())
            Pause.objects.bulk_create([new_pause()])
            assert Pause.objects.all().delete()[0] == 2

        assert list(queries) == []

    def test_a_row_stays_with_the_database_that_the_caller_has_named(self):
        new_pause().save(using="default")
        pause = Pause.objects.using("default").get()

        pause.actor = "ana"
        pause.save()
        pause.refresh_from_db()

        assert Pause.objects.using("default").get().actor == "ana"
        assert not Pause.objects.exists()
        pause.delete()
        assert not Pause.objects.using("default").exists()

    def test_a_projects_foreign_key_finds_its_job(self):
        job_id = echo.enqueue(1).id
        Export.objects.create(job_id=job_id)

        assert str(Export.objects.get().job.pk) == job_id

    def test_a_loop_over_our_rows_visits_them(self):
        new_pause().save()
        list_paused_queues.enqueue()

        assert [run.result.output for run in run_jobs()] == [["mail"]]

    def test_a_lease_can_be_reloaded_after_it_has_ended(self):
        lease = Lease(pk=echo.enqueue(1).id)

        lease.refresh_from_db()

        assert lease.state == JobState.READY


def test_on_shard_chooses_the_database_without_a_router(settings):
    settings.BACKWAVE = {"SHARDS": ["default", "other"]}

    with on_shard("other"):
        echo.enqueue(1)
        assert Job.objects.count() == 1
    assert Job.objects.count() == 0


def test_a_projects_row_in_a_shard_finds_its_job_there(settings):
    settings.BACKWAVE = {"DATABASE": "default", "SHARDS": ["other"]}
    job_id = echo.using(database="other").enqueue(1).id
    Export.objects.using("other").create(job_id=job_id)

    assert str(Export.objects.using("other").get().job.pk) == job_id


def test_a_router_may_read_from_a_replica_without_the_setting_database(settings):
    settings.DATABASE_ROUTERS = [ReadFromOtherRouter()]

    assert Job.objects.all().db == "other"


def test_row_from_a_replica_is_written_where_the_router_says(settings):
    settings.BACKWAVE = {"DATABASE": "default"}
    settings.DATABASE_ROUTERS = [EverythingToDefaultRouter()]
    new_pause().save(using="other")

    Pause.objects.using("other").get().save()

    assert Pause.objects.using("default").exists()
