"""The project's code runs for the job's tenant, under `run_jobs()`."""

from contextlib import contextmanager, nullcontext, suppress
from unittest.mock import Mock

import pytest
from asgiref.sync import async_to_sync
from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError, transaction
from django.tasks.signals import task_finished

from django_backwave import JobState, PreparedEnqueue, enqueue_many, operations
from django_backwave.amqp import publish
from django_backwave.base import tenants
from django_backwave.checks import check_settings
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.integration.tenants import jobs
from tests.integration.tenants.support import (
    EVERYONE,
    active_tenant,
    as_tenant,
    call_as_everyone,
    delete_tenant,
    refreshed,
)

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize("caller", [None, "globex"])
@pytest.mark.parametrize(
    "task",
    [
        jobs.report_tenant,
        jobs.report_tenant_atomically,
        jobs.report_tenant_from_coroutine,
        jobs.report_tenant_from_other_thread,
        jobs.report_tenant_in_step,
    ],
    ids=lambda task: task.name,
)
@pytest.mark.django_db(transaction=True)
def test_job_runs_for_its_tenant_whoever_calls_run_jobs(task, caller):
    results = call_as_everyone(task.enqueue)

    with as_tenant(caller):
        run_jobs()
        assert active_tenant() == caller

    assert refreshed(results, "return_value") == EVERYONE


def test_every_way_to_enqueue_stores_the_tenant():
    with as_tenant("acme"):
        enqueue_many(jobs.report_tenant, [((), {})] * 2)
        async_to_sync(jobs.report_tenant.aenqueue)()
        prepared = jobs.report_tenant.prepare().dumps()
    with as_tenant("globex"):
        PreparedEnqueue.loads(prepared).enqueue()

    assert [run.result.output for run in run_jobs()] == ["acme"] * 4


def test_on_commit_callback_of_an_atomic_job_runs_and_enqueues_for_the_tenant():
    call_as_everyone(jobs.enqueue_after_commit.enqueue)

    follow_ups = [run.result for run in run_jobs()[3:]]

    assert [(each.args, each.output) for each in follow_ups] == [([name], name) for name in EVERYONE]


def test_backoff_function_runs_for_the_tenant():
    call_as_everyone(jobs.fail_with_backoff_function.enqueue)

    run_jobs(raise_errors=False)

    assert jobs.seen == EVERYONE


@pytest.mark.parametrize("task", [jobs.report_tenant, jobs.report_tenant_atomically])
def test_around_hook_runs_for_the_tenant(settings, task):
    settings.BACKWAVE = settings.BACKWAVE | {"AROUND": [f"{jobs.__name__}.note_tenant_in_hook"]}
    call_as_everyone(task.enqueue)

    run_jobs()

    assert jobs.seen == EVERYONE


def test_reaction_keeps_the_tenant():
    call_as_everyone(jobs.give_up.enqueue)

    assert [run.result.output for run in run_jobs(raise_errors=False)[3:]] == EVERYONE


@pytest.mark.parametrize("operation", [operations.requeue, operations.run_again])
def test_operator_repeats_a_job_for_its_tenant(operation):
    with as_tenant("acme"):
        result = jobs.send_receipt.enqueue(7)
    result.cancel()

    operation([result.id])

    assert [run.result.output for run in run_jobs()] == ["acme"]


def name_another_tenant(task):
    return {"backwave-tenant": "globex"}


def test_enqueue_hook_cannot_name_another_tenant(settings):
    settings.BACKWAVE = settings.BACKWAVE | {"ON_ENQUEUE": [f"{__name__}.name_another_tenant"]}
    call_as_everyone(jobs.report_tenant.enqueue)

    assert [run.result.output for run in run_jobs()] == EVERYONE


@pytest.mark.parametrize("task", [jobs.report_tenant, jobs.report_tenant_from_coroutine])
def test_job_of_a_deleted_tenant_is_dead_lettered_without_calling_receivers(task, caplog):
    def note_tenant(**_):
        jobs.seen.append(active_tenant())

    results = call_as_everyone(task.enqueue)
    delete_tenant("acme")

    task_finished.connect(note_tenant)
    try:
        run_jobs(raise_errors=False)
    finally:
        task_finished.disconnect(note_tenant)

    assert refreshed(results, "state") == [JobState.DEAD_LETTERED, JobState.SUCCEEDED, JobState.SUCCEEDED]
    assert "'acme'" in results[0].cause
    assert jobs.seen == ["globex", None]
    assert "action=notify_failed error=GiveUp" in caplog.text


@pytest.mark.parametrize("sequence", [None, "orders"])
def test_messages_are_sent_although_a_tenant_was_deleted(sequence):
    call_as_everyone(lambda: publish("orders", "paid", [active_tenant()], sequence=sequence))
    delete_tenant("acme")

    assert [message.body[0] for run in run_jobs() for message in run.messages] == EVERYONE


@pytest.mark.usefixtures("clock")  # or on a slow machine the job is due again before `run_jobs()` ends
def test_worker_without_the_setting_puts_a_tenants_job_back(settings):
    with as_tenant("acme"):
        jobs.report_tenant.enqueue()
    settings.BACKWAVE = {}

    [run] = run_jobs(raise_errors=False)

    assert run.outcome == "unroutable"
    assert "BACKWAVE['TENANTS'] is not set" in run.result.cause


class TestFaultyClass:
    def run_with_activation(self, task, block):
        """Run a job of acme, with a further block inside `activate()`."""
        real = tenants.configured().activate

        @contextmanager
        def activate(name):
            with real(name), block():
                yield

        with as_tenant("acme"):
            task.using(max_attempts=1).enqueue()
        tenants.configured().activate = activate
        return run_jobs(raise_errors=False, limit=1)[0]

    @pytest.mark.parametrize("task", [jobs.report_tenant, jobs.report_tenant_from_coroutine])
    def test_error_at_the_exit_keeps_the_success(self, task, caplog):
        @contextmanager
        def fail_at_exit():
            yield
            raise ValueError

        assert self.run_with_activation(task, fail_at_exit).outcome == "succeeded"
        assert "activate() raised at its exit" in caplog.text

    def test_activation_cannot_swallow_the_handlers_error(self):
        assert self.run_with_activation(jobs.give_up, lambda: suppress(BaseException)).outcome == "failed"

    def test_open_transaction_is_refused(self):
        run = self.run_with_activation(jobs.report_tenant, transaction.atomic)

        assert "must not keep a transaction open" in str(run.error)

    def test_outage_costs_no_attempt(self):
        run = self.run_with_activation(
            jobs.report_tenant, Mock(side_effect=OperationalError("connection lost"))
        )

        assert run.outcome == "released"
        assert Job.objects.get().failures == 0

    def test_handler_does_not_start_if_the_activation_had_no_effect(self):
        with as_tenant("acme"):
            jobs.report_tenant.enqueue()
        tenants.configured().activate = nullcontext

        with pytest.raises(ImproperlyConfigured, match=r"current\(\) returns None"):
            run_jobs()

    @pytest.mark.parametrize("name", [7, "", "a\0b", "x" * 101])
    def test_invalid_name_is_refused_at_the_enqueue(self, name):
        tenants.configured().current = lambda: name

        with pytest.raises(ImproperlyConfigured, match="1 to 100 printable characters"):
            jobs.report_tenant.enqueue()

    @pytest.mark.parametrize("path", ["shop.missing.Tenants", "builtins.object", True, ""])
    def test_invalid_setting_fails_the_check_and_the_enqueue(self, settings, path):
        settings.BACKWAVE = {"TENANTS": path}

        assert [each.id for each in check_settings()] == ["django_backwave.E002"]
        with pytest.raises(ImproperlyConfigured, match="TENANTS"):
            jobs.report_tenant.enqueue()
