"""Celery's tasks and remote commands keep tenants apart."""

import pytest
from asgiref.sync import async_to_sync
from celery import signals
from django.db import connections

from django_backwave import JobState, job, operations
from django_backwave.base import tenants
from django_backwave.contrib.celery.connection import call_in_sender_thread
from django_backwave.contrib.celery.control import count_due_tasks
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.contrib.celery.conftest import celery_folder, tasks  # noqa: F401
from tests.integration.tenants import jobs
from tests.integration.tenants.support import EVERYONE, active_tenant, as_tenant, call_as_everyone

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.repeat_on("postgres", "mysql")]


def note_tenant(**_):
    jobs.seen.append(active_tenant())


def tenants_of_waiting_tasks():
    return [tenants.of_job(each) for each in Job.objects.filter(state=JobState.READY).order_by("pk")]


@pytest.fixture
def project(tasks, settings, tenant_setting):  # noqa: F811
    settings.BACKWAVE = settings.BACKWAVE | tenant_setting
    for signal in (signals.task_prerun, signals.task_revoked):
        signal.connect(note_tenant)
    yield tasks
    for signal in (signals.task_prerun, signals.task_revoked):
        signal.disconnect(note_tenant)
    call_in_sender_thread(connections.close_all)


def test_each_task_of_a_chain_runs_for_the_tenant(project):
    call_as_everyone(lambda: (project.add.s(1, 2) | project.add.s(4)).delay())

    run_jobs()

    assert jobs.seen == EVERYONE * 2


def test_operators_cancel_calls_celerys_receivers_for_the_tasks_tenant(project):
    call_as_everyone(project.add.delay, 1, 2)

    operations.cancel_matching(queue="celery")

    assert sorted(jobs.seen, key=EVERYONE.index) == EVERYONE


def test_queue_length_counts_only_the_tenants_tasks(project):
    call_as_everyone(project.add.delay, 1, 2)

    assert call_as_everyone(count_due_tasks, "celery") == [1, 1, 3]


def test_purge_spares_other_tenants(project):
    call_as_everyone(project.add.delay, 1, 2)

    with as_tenant("acme"):
        assert project.app.control.purge() == 1

    assert tenants_of_waiting_tasks() == ["globex", None]


@job
async def purge_from_event_loop():
    from tests.contrib.celery.project import app

    return app.control.purge()


def test_purge_in_an_async_handler_spares_other_tenants(project):
    call_as_everyone(project.add.delay, 1, 2)
    with as_tenant("acme"):
        async_to_sync(purge_from_event_loop.aenqueue)()

    run_jobs(queue="default")

    assert tenants_of_waiting_tasks() == ["globex", None]


def test_revoke_reaches_an_earlier_task_but_not_another_tenants_with_the_same_id(project):
    call_as_everyone(project.add.apply_async, (1, 2), task_id="report-7")

    with as_tenant("acme"):
        project.app.control.revoke("report-7")

    assert tenants_of_waiting_tasks() == ["globex"]
