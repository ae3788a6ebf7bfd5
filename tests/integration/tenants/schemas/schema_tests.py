"""The tests that make sense only under django-tenants."""

from unittest import mock

import pytest
from django.core import checks
from django.db import connection
from django_tenants.utils import schema_context

from django_backwave import JobState, job, operations
from django_backwave.amqp import Message, on_message, receivers
from django_backwave.checks import check_tenants
from django_backwave.exceptions import InvalidArguments
from django_backwave.store.database.aliases import aliases_with_jobs
from django_backwave.testing import receive, run_jobs
from tests.app.models import Account
from tests.integration.personal_data.conftest import own_registry  # noqa: F401
from tests.integration.tenants import jobs
from tests.integration.tenants.schemas.models import Customer, Domain
from tests.integration.tenants.support import active_tenant, as_tenant, call_as_everyone

pytestmark = pytest.mark.django_db


def test_instances_with_equal_primary_keys_are_loaded_from_their_schemas():
    balances = iter([10, 20, 30])
    call_as_everyone(lambda: jobs.read_balance.enqueue(Account.objects.create(pk=1, cents=next(balances))))

    assert [run.result.output for run in run_jobs()] == [10, 20, 30]


@pytest.mark.parametrize(("origin", "caller"), [("acme", "globex"), ("acme", None), (None, "acme")])
def test_instance_of_another_schema_is_refused(origin, caller):
    with as_tenant(origin):
        instances = [Account.objects.create(cents=10), Account.objects.get()]

    for instance in instances:
        with (
            as_tenant(caller),
            pytest.raises(InvalidArguments, match=f"from the schema '{origin or 'public'}'"),
        ):
            jobs.read_balance.enqueue(instance)


def test_find_refuses_another_tenants_instance():
    with as_tenant("acme"):
        account = Account.objects.create(cents=10)

    with as_tenant("globex"), pytest.raises(ValueError, match="from the schema 'acme'"):
        operations.find(account)


def test_outbox_in_the_tenants_database_is_searched_from_every_schema(settings):
    settings.BACKWAVE = settings.BACKWAVE | {"DATABASE": "other", "OTHER_DATABASES": ["default"]}

    assert call_as_everyone(aliases_with_jobs) == [["other", "default"]] * 3


def test_shared_instance_and_one_that_was_copied_into_the_schema_are_accepted():
    customer, template = Customer.objects.get(schema_name="acme"), Account.objects.create(cents=10)
    unsaved = Account(cents=20)

    with as_tenant("acme"):
        Account.objects.bulk_create([unsaved])
        template.save()
        jobs.report_tenant.enqueue(customer, template, unsaved)

    assert run_jobs()[0].result.output == "acme"


@job
def report_tenants_primary_key():
    return connection.tenant.pk


def test_handler_gets_the_tenants_row_as_a_view_does():
    with schema_context("acme"):
        report_tenants_primary_key.enqueue()

    assert run_jobs()[0].result.output == Customer.objects.get(schema_name="acme").pk


def test_job_whose_schema_was_dropped_does_not_run_in_public():
    with as_tenant("acme"):
        jobs.report_tenant.enqueue()
    with connection.cursor() as cursor:
        cursor.execute("DROP SCHEMA acme CASCADE")

    assert run_jobs(raise_errors=False)[0].result.state is JobState.DEAD_LETTERED


def note_tenant_and_switch(message):
    jobs.seen.append(active_tenant())
    connection.set_schema("acme")


@pytest.mark.usefixtures("own_registry")
def test_message_does_not_inherit_the_schema_of_an_earlier_one():
    with mock.patch.dict(receivers._receivers):
        on_message("payments")(note_tenant_and_switch)
        receive("payments", {})
        receive("payments", {})
        with as_tenant("acme"):
            retry = receivers.declared()["payments"].build_job(Message(raw=b"1"), "1")

    assert jobs.seen == [None, None]
    assert retry.headers is None


def test_admin_is_closed_on_a_tenants_domain(settings, admin_client):
    settings.MIDDLEWARE = ["django_tenants.middleware.main.TenantMainMiddleware", *settings.MIDDLEWARE]
    settings.ALLOWED_HOSTS = ["*"]
    Domain.objects.create(domain="acme.test", tenant=Customer.objects.get(schema_name="acme"))
    Domain.objects.create(domain="public.test", tenant=Customer.objects.create(schema_name="public"))

    assert admin_client.get("/admin/django_backwave/job/", HTTP_HOST="acme.test").status_code == 403
    assert admin_client.get("/admin/django_backwave/job/", HTTP_HOST="public.test").status_code == 200


def test_check_points_to_the_setting_only_while_it_is_missing(settings):
    assert check_tenants() == []

    settings.BACKWAVE = {}

    assert [(each.id, each.level) for each in check_tenants()] == [("django_backwave.I003", checks.INFO)]


def former_enqueue_hook(task):
    return {"schema": connection.schema_name}


def former_around_hook(context):
    return schema_context(context.headers["schema"])


@pytest.mark.parametrize("task", [jobs.report_tenant_atomically, jobs.report_tenant_from_coroutine])
def test_former_hooks_keep_earlier_jobs_in_their_schemas_beside_the_setting(settings, tenant_setting, task):
    hooks = {"ON_ENQUEUE": [f"{__name__}.former_enqueue_hook"], "AROUND": [f"{__name__}.former_around_hook"]}
    settings.BACKWAVE = hooks
    with schema_context("acme"):
        task.enqueue()
    settings.BACKWAVE = hooks | tenant_setting
    with schema_context("globex"):
        task.enqueue()

    assert [run.result.output for run in run_jobs()] == ["acme", "globex"]
