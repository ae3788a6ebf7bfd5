"""The tests that make sense only under django-tenants."""

from unittest import mock
from uuid import UUID

import pytest
from django.core import checks
from django.db import IntegrityError, connection, transaction
from django.db.models.signals import post_save
from django_tenants.utils import schema_context

from django_backwave import JobState, job, operations
from django_backwave.amqp import Message, on_message, receivers
from django_backwave.base import tenants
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

    assert [(each.id, each.level) for each in check_tenants()] == [("django_backwave.I003", checks.ERROR)]

    settings.BACKWAVE = {"TENANTS": None}

    assert check_tenants() == []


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


@pytest.fixture
def enqueue_saved_accounts(settings):
    """Connect a receiver before the class does, as a project's `models.py` would."""

    def enqueue(instance, **_):
        if connection.schema_name != "public":
            jobs.read_balance.enqueue(instance)

    post_save.connect(enqueue, sender=Account)
    post_save.receivers.insert(0, post_save.receivers.pop())
    settings.BACKWAVE = dict(settings.BACKWAVE)  # this makes a new instance of the class
    tenants.configured()
    yield
    post_save.disconnect(enqueue, sender=Account)


@pytest.mark.parametrize("keeps_primary_key", [False, True])
@pytest.mark.usefixtures("enqueue_saved_accounts")
def test_post_save_receiver_enqueues_a_row_that_is_copied_into_a_tenant(keeps_primary_key):
    account = Account.objects.create(cents=10)

    with as_tenant("acme"):
        account.pk, account.cents = account.pk if keeps_primary_key else None, 20
        account.save()

    assert [run.result.output for run in run_jobs()] == [20]


def test_instance_that_a_receiver_also_saves_elsewhere_stays_the_callers(settings):
    def mirror_to_public(instance, **_):
        if connection.schema_name != "public":
            with schema_context("public"):
                instance.save()

    with mock.patch.object(post_save, "receivers", []):  # a project's `models.py` connects first
        post_save.connect(mirror_to_public, sender=Account)
        settings.BACKWAVE = dict(settings.BACKWAVE)  # this makes a new instance of the class
        tenants.configured()
        with as_tenant("acme"):
            jobs.read_balance.enqueue(Account.objects.create(cents=10))
    post_save.sender_receivers_cache.clear()

    assert [run.result.output for run in run_jobs()] == [10]


def test_instance_whose_copy_has_failed_is_still_refused():
    account = Account.objects.create(cents=10)

    with as_tenant("acme"):
        Account.objects.create(pk=account.pk, cents=20)
        with pytest.raises(IntegrityError), transaction.atomic():
            account.save(force_insert=True)
        with pytest.raises(InvalidArguments, match="from the schema 'public'"):
            jobs.read_balance.enqueue(account)


class TestFindWithoutACurrentTenant:
    @pytest.fixture
    def accounts(self):
        """The account 1 of acme, globex and the public schema."""
        return call_as_everyone(Account.objects.create, pk=1, cents=10)

    @pytest.fixture
    def job_ids(self, accounts):
        results = call_as_everyone(lambda: jobs.read_balance.enqueue(Account.objects.get()))
        return [UUID(each.id) for each in results]

    def test_row_finds_only_the_jobs_of_its_schema(self, accounts, job_ids):
        assert [operations.find(each) for each in accounts] == [[each] for each in job_ids]

    def test_instance_that_was_not_loaded_belongs_to_the_current_schema(self, job_ids):
        assert call_as_everyone(lambda: operations.find(Account(pk=1))) == [[each] for each in job_ids]

    def test_row_without_a_recorded_schema_belongs_to_the_current_one(self, accounts, job_ids):
        del accounts[-1]._state.backwave_schema  # as under a class with `check_instance = None`

        assert operations.find(accounts[-1]) == job_ids[-1:]

    def test_rows_of_two_schemas_are_each_searched_in_their_own(self, accounts, job_ids):
        with as_tenant("globex"):
            second = Account.objects.create(pk=2, cents=10)
            job_of_second = UUID(jobs.read_balance.enqueue(second).id)

        assert set(operations.find(accounts[0], second)) == {job_ids[0], job_of_second}

    def test_row_confines_the_strings_and_the_tag_of_its_call(self, accounts):
        *_, by_string = call_as_everyone(jobs.report_tenant.enqueue, "ana")
        *_, by_tag = call_as_everyone(jobs.report_tenant.using(tags=["vip"]).enqueue)

        assert set(operations.find(accounts[-1], "ana", tag="vip")) == {UUID(by_string.id), UUID(by_tag.id)}

    def test_shared_rows_strings_and_tags_reach_all_tenants(self):
        customer = Customer.objects.get(schema_name="acme")
        call_as_everyone(jobs.report_tenant.enqueue, "ana")
        call_as_everyone(jobs.report_tenant.using(tags=["vip"]).enqueue)
        call_as_everyone(jobs.report_tenant.enqueue, customer)

        assert len(operations.find("ana", customer, tag="vip")) == 9
