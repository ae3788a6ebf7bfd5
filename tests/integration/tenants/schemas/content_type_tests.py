"""Jobs get the `ContentType` ids of their own schemas."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from django.apps import apps
from django.contrib.contenttypes.models import ContentType, ContentTypeManager
from django.db import connection
from django_tenants.utils import schema_context

from django_backwave.testing import run_jobs
from tests.integration.tenants.schemas import content_type_jobs as jobs
from tests.integration.tenants.support import WORKER_SETTINGS, as_tenant, refreshed
from tests.support.processes import run_command

pytestmark = pytest.mark.django_db(transaction=True)

IDS = {"acme": 1001, "globex": 1002}


@pytest.fixture(autouse=True)
def as_if_no_job_had_run():
    if "_cache" in vars(ContentTypeManager):
        del ContentTypeManager._cache


@pytest.fixture(autouse=True)
def different_ids(two_tenants):
    with connection.cursor() as cursor:
        for name, pk in IDS.items():
            cursor.execute(f"CREATE TABLE {name}.django_content_type (LIKE public.django_content_type)")
            with schema_context(name):
                ContentType.objects.create(pk=pk, app_label="app", model="account")


def enqueue_for(name, task, *args):
    with as_tenant(name):
        return task.enqueue(*args)


def drain(concurrency):
    return run_command(
        "backwave_worker",
        "--drain",
        f"--concurrency={concurrency}",
        DJANGO_SETTINGS_MODULE=WORKER_SETTINGS,
        BACKWAVE_TEST_MODULES=jobs.__name__,
    )


@pytest.mark.slow
def test_concurrent_jobs_get_the_ids_of_their_own_schemas():
    results = [enqueue_for(name, jobs.read_id_in_turn, name == "acme") for name in IDS]

    process = drain(concurrency=2)

    assert refreshed(results, "output") == list(IDS.values()), str(process)


@pytest.mark.slow
def test_coroutine_gets_what_sync_to_async_has_cached():
    tasks = [
        jobs.read_id_cached_by_sync_to_async,
        jobs.read_id_cached_by_another_task,
        jobs.read_id_in_coroutine_of_sync_handler,
        jobs.read_id_after_switch_to_globex,
    ]
    results = [enqueue_for("acme", task) for task in tasks]

    process = drain(concurrency=1)

    assert refreshed(results, "output") == [1001, 1001, 1001, 1002], str(process)


@pytest.fixture
def call_in_globex_thread():
    """Run a job, and yield a way to call functions in a thread that stays in the schema globex."""
    jobs.read_id.enqueue()
    run_jobs()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(lambda: connection.set_schema("globex")).result()
        yield lambda function: thread.submit(function).result()
        thread.submit(lambda: connection.close()).result()


def test_each_lookup_is_cached_by_schema_even_after_django_has_copied_the_manager(
    call_in_globex_thread, django_assert_num_queries
):
    apps.clear_cache()  # as each migration does

    with schema_context("acme"):
        own = ContentType.objects.db_manager("default").get_by_natural_key("app", "account")
        assert call_in_globex_thread(jobs.content_type_id) == 1002
        with django_assert_num_queries(0):
            assert jobs.content_type_id() == 1001
            assert ContentType.objects.get_for_id(1001) is own
        with pytest.raises(ContentType.DoesNotExist):
            ContentType.objects.get_for_id(1002)


def test_clear_cache_clears_every_schema(call_in_globex_thread):
    call_in_globex_thread(jobs.content_type_id)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE globex.django_content_type SET id = 2002")

    ContentType.objects.clear_cache()

    assert call_in_globex_thread(jobs.content_type_id) == 2002


def test_new_manager_as_in_a_migration_has_a_cache_of_its_own(call_in_globex_thread):
    call_in_globex_thread(jobs.content_type_id)

    assert call_in_globex_thread(lambda: list(ContentType.objects._cache)) == ["default"]
    assert call_in_globex_thread(lambda: list(ContentTypeManager()._cache)) == []


def test_process_that_only_enqueues_keeps_djangos_cache():
    enqueue_for("acme", jobs.read_id)

    assert type(ContentType.objects._cache) is dict


def test_shared_contenttypes_keep_djangos_cache(settings):
    settings.TENANT_APPS = ["tests.app"]
    enqueue_for("acme", jobs.read_id)

    run_jobs()

    assert type(ContentType.objects._cache) is dict
