"""Atomic work beside what its hooks, its role and its search path have set."""

from contextlib import contextmanager
from contextvars import ContextVar
from unittest import mock

import pytest
from django.contrib.auth.models import Group, User
from django.db import connection, transaction
from django.utils import timezone, translation

from django_backwave import job
from django_backwave.testing import run_jobs
from tests.app.models import Account, Entry
from tests.docs.conftest import empty_registries  # noqa: F401
from tests.store.isolation_levels import execute, set_session_level
from tests.worker.tenant_hook import HOOK, tenant

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("empty_registries"),
    pytest.mark.repeat_on("postgres", "mysql"),
]

callback = mock.Mock()

changed_rows = ContextVar("changed_rows", default=())


@pytest.fixture
def _hook(settings):
    settings.BACKWAVE = {"AROUND": [HOOK]}


def run_job(function, *args, **options):
    job(name="shop.book", **options)(function).enqueue(*args)
    assert [each.outcome for each in run_jobs()] == ["succeeded"]


def note_surroundings():
    callback(tenant.get(), translation.get_language(), timezone.get_current_timezone_name())


def register_callbacks():
    transaction.on_commit(fail, robust=True)
    transaction.on_commit(note_surroundings)


def fail():
    raise ValueError


@pytest.mark.usefixtures("_hook")
def test_a_callback_has_the_variables_language_and_zone_of_the_hooks():
    run_job(register_callbacks, atomic=True)

    callback.assert_called_with("acme", "de", "Asia/Tokyo")


def collect_rows_until_commit():
    token = changed_rows.set((7,))
    transaction.on_commit(lambda: changed_rows.reset(token))
    transaction.on_commit(lambda: tenant.set("globex"))
    transaction.on_commit(lambda: callback(changed_rows.get(), tenant.get()))


@pytest.mark.usefixtures("_hook")
def test_a_callback_can_reset_the_handlers_variable_and_later_callbacks_see_its_changes():
    run_job(collect_rows_until_commit, atomic=True)

    callback.assert_called_with((), "globex")


@contextmanager
def add_member_before_group(context):
    yield
    User.objects.create(username="ann").groups.add(7)
    Group.objects.create(pk=7)


@pytest.mark.only_on("postgres")
def test_the_end_of_a_hook_may_count_on_deferred_constraints(settings):
    settings.BACKWAVE = {"AROUND": [f"{__name__}.add_member_before_group"]}

    run_job(note_surroundings, atomic=True)

    assert User.objects.get().groups.count() == 1


def open_account(statement="SELECT 1"):
    execute(statement)
    execute("INSERT INTO public.app_account (cents) VALUES (0)")


def open_account_in_block(context, statement):
    with context.atomic():
        open_account(statement)


def open_account_in_step(context, statement):
    context.step("open", open_account, statement, atomic=True)


def open_account_in_loop(context, statement):
    Entry.objects.create(key="row")
    context.each("open", Entry.objects.filter(key="row"), lambda _: open_account(statement), atomic=True)


KINDS = {
    "job": (open_account, {"atomic": True}),
    "block": (open_account_in_block, {"takes_context": True}),
    "step": (open_account_in_step, {"takes_context": True, "steps": ["open"]}),
    "loop": (open_account_in_loop, {"takes_context": True, "steps": ["open"]}),
}


@pytest.mark.only_on("postgres")
class TestOnPostgres:
    @pytest.fixture(autouse=True)
    def role(self, transactional_db):
        """A role that may only open accounts, for which a deferred trigger notes the role and the tenant."""
        role = f"{connection.settings_dict['NAME']}_clerk"
        execute(f"""
            CREATE ROLE "{role}";
            GRANT ALL ON app_account, app_entry TO "{role}";
            CREATE FUNCTION note_account() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                INSERT INTO public.app_entry (key, value)
                VALUES ('role', current_user), ('tenant', COALESCE(current_setting('shop.tenant', true), ''));
                RETURN NULL;
            END $$;
            CREATE CONSTRAINT TRIGGER noted AFTER INSERT ON app_account INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION note_account()""")  # noqa: S608
        yield role
        connection.close()
        execute(f'DROP FUNCTION note_account CASCADE; DROP OWNED BY "{role}"; DROP ROLE "{role}"')

    @pytest.mark.usefixtures("_hook")
    def test_a_deferred_trigger_runs_inside_the_hooks(self):
        run_job(open_account, atomic=True)

        assert Entry.objects.get(key="tenant").value == "acme"

    @pytest.mark.parametrize("level", ["READ COMMITTED", "SERIALIZABLE"])
    @pytest.mark.parametrize("kind", KINDS)
    def test_a_local_role_lasts_for_the_deferred_triggers_only(self, role, kind, level):
        set_session_level(level)
        handler, options = KINDS[kind]

        run_job(handler, f'SET LOCAL ROLE "{role}"', **options)

        assert Entry.objects.get(key="role").value == role

    @pytest.mark.parametrize("path", ["nowhere", "''"])
    @pytest.mark.parametrize("kind", KINDS)
    def test_a_local_search_path_does_not_hide_the_queues_tables(self, kind, path):
        execute("""SELECT set_config('search_path', '"100% o''clock\\",public', false)""")
        handler, options = KINDS[kind]

        run_job(handler, f"SET LOCAL search_path = {path}", **options)

        assert Account.objects.count() == 1

    def test_a_job_never_completes_under_the_role_of_an_earlier_one(self, role):
        execute(f'GRANT ALL ON ALL TABLES IN SCHEMA public TO "{role}"; SET ROLE "{role}"')
        run_job(register_callbacks, atomic=True)
        execute(f'RESET ROLE; REVOKE ALL ON django_backwave_job FROM "{role}"')

        run_job(register_callbacks, atomic=True)
