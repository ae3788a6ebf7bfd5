"""The schema in which deferred triggers and `on_commit()` callbacks run, if a handler switches tenants."""

from functools import partial

import pytest
from django.contrib.auth.models import Group
from django.db import connection, transaction
from django.db.models.signals import post_save
from django.test.utils import CaptureQueriesContext
from django_tenants.utils import schema_context

from django_backwave import job
from django_backwave.testing import receive, run_jobs
from tests.amqp.support import make_delivery, payments  # noqa: F401
from tests.app.models import Account, Entry
from tests.contrib.celery.conftest import celery_folder, tasks  # noqa: F401
from tests.integration.personal_data.conftest import own_registry  # noqa: F401
from tests.integration.tenants import jobs
from tests.integration.tenants.support import active_tenant, as_tenant
from tests.store.isolation_levels import connected_at, execute
from tests.worker.tenant_hook import HOOK

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("own_registry")]


@pytest.fixture(autouse=True, params=[True, False], ids=["limited SET calls", "SET for each cursor"])
def _deferred_triggers(request, two_tenants, settings):
    settings.TENANT_LIMIT_SET_CALLS = request.param
    execute("""
        CREATE FUNCTION public.note_schemas() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO public.app_entry (key, value)
            VALUES ('trigger ' || gen_random_uuid(), TG_TABLE_SCHEMA || ' in ' || current_schema());
            RETURN NULL;
        END $$""")
    for schema in ("acme", "globex"):
        execute(f"""
            CREATE CONSTRAINT TRIGGER noted AFTER INSERT ON {schema}.app_account INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION public.note_schemas()""")
    yield
    connection.set_schema_to_public()
    execute("DROP FUNCTION public.note_schemas CASCADE")


def trigger_runs():
    """Return "<the table's schema> in <the current schema>" for each run of the trigger."""
    runs = Entry.objects.filter(key__startswith="trigger").order_by("pk")
    return list(runs.values_list("value", flat=True))


def open_account_inside(schema):
    with schema_context(schema):
        Account.objects.create(cents=10)


def switch_and_open_account(schema):
    connection.set_schema(schema)
    Account.objects.create(cents=10)


def open_account_in_block(context, schema):
    with context.atomic():
        open_account_inside(schema)


def open_account_in_step(context, schema):
    context.step("open", open_account_inside, schema, atomic=True)


def open_account_in_loop(context, schema):
    Entry.objects.create(key="row")
    context.each("open", Entry.objects.filter(key="row"), lambda _: open_account_inside(schema), atomic=True)


KINDS = {
    "job": (open_account_inside, {"atomic": True}),
    "job that stays switched": (switch_and_open_account, {"atomic": True}),
    "block": (open_account_in_block, {"takes_context": True}),
    "step": (open_account_in_step, {"takes_context": True, "steps": ["open"]}),
    "loop": (open_account_in_loop, {"takes_context": True, "steps": ["open"]}),
}


def run_job(function, *args, tenant=None, **options):
    with as_tenant(tenant):
        job(name="shop.open_account", **options)(function).enqueue(*args)
    assert [each.outcome for each in run_jobs()] == ["succeeded"]


def test_projects_own_atomic_runs_triggers_in_the_schema_of_its_last_query():
    with transaction.atomic():
        open_account_inside("acme")

    assert trigger_runs() == ["acme in acme"]


@pytest.mark.parametrize("level", ["READ COMMITTED", "SERIALIZABLE"])
@pytest.mark.parametrize("hooks", [[], [HOOK]], ids=["no hook", "hook"])
@pytest.mark.parametrize("kind", KINDS)
def test_work_without_a_tenant_runs_triggers_in_the_schema_of_its_last_query(settings, kind, hooks, level):
    settings.BACKWAVE = settings.BACKWAVE | {"AROUND": hooks}
    handler, options = KINDS[kind]

    with connected_at(level):
        run_job(handler, "acme", **options)

    assert trigger_runs() == ["acme in acme"]


def open_account_and_read_shared_rows():
    Account.objects.create(cents=10)
    with schema_context("public"):
        Group.objects.count()


def test_tenants_job_runs_triggers_in_its_schema_after_a_query_in_another():
    run_job(open_account_and_read_shared_rows, tenant="acme", atomic=True)

    assert trigger_runs() == ["acme in acme"]


def count_groups():
    return Group.objects.count()


@pytest.mark.parametrize("tenant", ["acme", None])
def test_job_that_does_not_switch_checks_its_constraints_only_once(tenant):
    with CaptureQueriesContext(connection) as queries:
        run_job(count_groups, tenant=tenant, atomic=True)

    assert any("auth_group" in each["sql"] for each in queries)
    assert not any("ALL DEFERRED" in each["sql"] for each in queries)


def open_account_in_acme(**_):
    open_account_inside("acme")


def test_atomic_celery_task_runs_triggers_before_its_chain_goes_on(tasks, settings, tenant_setting):  # noqa: F811
    settings.BACKWAVE = settings.BACKWAVE | tenant_setting
    (tasks.books.s("members") | tasks.add.si(1, 2)).delay()

    post_save.connect(open_account_in_acme, sender=Group)
    try:
        run_jobs()
    finally:
        post_save.disconnect(open_account_in_acme, sender=Group)

    assert trigger_runs() == ["acme in acme"]


@pytest.mark.parametrize("hooks", [[], [HOOK]], ids=["no hook", "hook"])
@pytest.mark.parametrize("open_account", [open_account_inside, switch_and_open_account])
def test_each_messages_triggers_run_in_its_schema(payments, settings, open_account, hooks):  # noqa: F811
    settings.BACKWAVE = settings.BACKWAVE | {"AROUND": hooks}
    payments.then = {1: partial(open_account, "acme"), 2: partial(open_account, "globex")}

    payments.apply(make_delivery(1), make_delivery(2))

    assert trigger_runs() == ["acme in acme", "globex in globex"]


def test_batch_runs_no_trigger_between_its_messages(payments):  # noqa: F811
    payments.declare(batch=2)
    payments.then = {1: partial(open_account_inside, "acme"), 2: lambda: jobs.seen.append(trigger_runs())}

    payments.apply(make_delivery(1), make_delivery(2))

    assert (jobs.seen, len(trigger_runs())) == ([[]], 1)


def note_active_tenant():
    jobs.seen.append(active_tenant())


def switch_in_first_of_two_callbacks():
    transaction.on_commit(partial(connection.set_schema, "acme"))
    transaction.on_commit(note_active_tenant)


@pytest.mark.parametrize("is_consumer", [True, False], ids=["consumer", "receive()"])
def test_schema_that_a_callback_sets_does_not_reach_the_next_message(payments, is_consumer):  # noqa: F811
    payments.then = {
        1: switch_in_first_of_two_callbacks,
        2: partial(transaction.on_commit, note_active_tenant),
    }

    for number in (1, 2):
        if is_consumer:
            payments.apply(make_delivery(number))
        else:
            receive("payments", {"number": number})

    assert jobs.seen == ["acme", None]
