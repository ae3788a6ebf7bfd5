"""The rows of an atomic loop's batch share a transaction, and `batch_size=1` gives each row its own."""

from collections import defaultdict
from unittest import mock

import pytest
from django.db import connection

from django_backwave.features.steps.loops import deferred_triggers
from django_backwave.store.database import batch_state
from tests.app.models import Account
from tests.features.steps.loops.support import balances, create_accounts, credit, loop_over
from tests.worker.database_servers import query_column

pytestmark = [pytest.mark.rest, pytest.mark.only_on("postgres"), pytest.mark.django_db(transaction=True)]


SHARED_SETTINGS = "kind=loop_shares_settings"


@pytest.fixture(autouse=True)
def _unread_schema():
    with mock.patch.dict(deferred_triggers._schema_by_alias, clear=True):
        yield


def set_tenant(tenant):
    query_column("default", f"SELECT set_config('shop.tenant', '{tenant}', true)")


def credit_as_own_tenant(account):
    set_tenant(f"tenant {account.pk}")
    credit(account)


@pytest.fixture
def deferred_trigger():
    """Record the tenant that a deferred trigger sees for each updated account."""
    statements = f"""
        CREATE SCHEMA audit;
        CREATE TABLE audit.seen (account bigint, tenant text);
        CREATE FUNCTION audit.record_tenant() RETURNS trigger LANGUAGE plpgsql AS $$
            BEGIN
                INSERT INTO audit.seen VALUES (NEW.id, current_setting('shop.tenant', true));
                RETURN NULL;
            END
        $$;
        CREATE CONSTRAINT TRIGGER record_tenant AFTER UPDATE ON {Account._meta.db_table}
            DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION audit.record_tenant();
    """  # noqa: S608
    query_column("default", statements)
    yield
    query_column("default", "DROP SCHEMA audit CASCADE")


@pytest.mark.usefixtures("deferred_trigger")
@pytest.mark.parametrize(
    ("batch_size", "inherited_by_rows", "seen_by_trigger"),
    [
        (500, ["", "tenant 1", "tenant 2"], ["tenant 3", "tenant 3", "tenant 3"]),
        (1, ["", "", ""], ["tenant 1", "tenant 2", "tenant 3"]),
    ],
)
def test_a_local_setting_lasts_until_its_batch_commits(
    plain_workflow, batch_size, inherited_by_rows, seen_by_trigger
):
    inherited = []

    def credit_as_tenant(account):
        inherited.extend(query_column("default", "SELECT coalesce(current_setting('shop.tenant', true), '')"))
        credit_as_own_tenant(account)

    plain_workflow.start(loop_over(create_accounts(3), credit_as_tenant, atomic=True, batch_size=batch_size))

    assert plain_workflow.end == ("succeeded", 3)
    assert inherited == inherited_by_rows
    assert query_column("default", "SELECT tenant FROM audit.seen ORDER BY account") == seen_by_trigger


@pytest.mark.usefixtures("deferred_trigger")
def test_a_setting_that_is_sent_once_per_transaction_reaches_all_rows(plain_workflow, caplog):
    transactions_with_tenant = set()

    def credit_as_one_tenant(account):
        [transaction_id] = query_column("default", "SELECT txid_current()")
        if transaction_id not in transactions_with_tenant:
            transactions_with_tenant.add(transaction_id)
            set_tenant("ada")
        if query_column("default", "SELECT current_setting('shop.tenant')") == ["ada"]:
            credit(account)

    plain_workflow.start(loop_over(create_accounts(6), credit_as_one_tenant, atomic=True, batch_size=3))

    assert balances() == [1] * 6
    assert SHARED_SETTINGS not in caplog.text


@pytest.mark.usefixtures("deferred_trigger")
def test_a_debit_and_its_credit_share_a_transaction_despite_their_settings(plain_workflow, monkeypatch):
    monkeypatch.setattr("django_backwave.features.steps.loops.row_loop.BATCH_SECONDS", 3600)
    accounts_by_transaction = defaultdict(list)

    def book(account):
        credit_as_own_tenant(account)
        accounts_by_transaction[query_column("default", "SELECT txid_current()")[0]].append(account.pk)

    plain_workflow.start(loop_over(create_accounts(4), book, atomic=True, batch_size=2))

    assert list(accounts_by_transaction.values()) == [[1, 2], [3, 4]]


def credit_with_another_tenant_for_one_row(account):
    set_tenant("bob" if account.pk == 5 else "ada")
    credit(account)


def credit_and_empty_the_tenant(account):
    credit_as_own_tenant(account)
    set_tenant("")


@pytest.mark.usefixtures("deferred_trigger")
@pytest.mark.parametrize(
    ("function", "options", "warnings"),
    [
        (credit_as_own_tenant, {}, 1),
        (credit_with_another_tenant_for_one_row, {}, 1),
        (credit_as_own_tenant, {"batch_size": 1}, 0),
        (credit_as_own_tenant, {"atomic": False}, 0),
        (credit_and_empty_the_tenant, {}, 0),
        (credit, {}, 0),
        (lambda account: set_tenant(account.pk), {}, 0),
    ],
    ids=[
        "own tenants",
        "one row differs",
        "batch_size=1",
        "not atomic",
        "emptied",
        "no setting",
        "no write",
    ],
)
def test_a_loop_warns_once_if_triggers_get_another_rows_settings(
    plain_workflow, caplog, monkeypatch, function, options, warnings
):
    monkeypatch.setattr("django_backwave.features.steps.loops.row_loop.BATCH_SECONDS", 3600)

    plain_workflow.start(
        loop_over(create_accounts(14), function, **{"atomic": True, "batch_size": 7, **options})
    )

    assert plain_workflow.end == ("succeeded", 14)
    assert caplog.text.count(SHARED_SETTINGS) == warnings


def test_a_loop_is_not_watched_in_a_database_without_deferred_triggers(plain_workflow, caplog):
    accounts, factories = create_accounts(3), set()
    usual_factory = connection.connection.cursor_factory

    def note_factory(account):
        credit_as_own_tenant(account)
        factories.add(connection.connection.cursor_factory)

    with mock.patch.object(batch_state, "_fetch", wraps=batch_state._fetch) as fetch:
        plain_workflow.start(loop_over(accounts, note_factory, atomic=True, batch_size=2))

    assert factories == {usual_factory}
    assert fetch.call_count == 1
    assert SHARED_SETTINGS not in caplog.text


def test_a_loop_succeeds_if_the_server_refuses_to_list_its_triggers(plain_workflow, monkeypatch):
    monkeypatch.setattr(batch_state, "_TABLES_WITH_DEFERRED_TRIGGERS_SQL", "SELECT * FROM hidden_catalog")

    plain_workflow.start(loop_over(create_accounts(3), atomic=True))

    assert balances() == [1, 1, 1]
