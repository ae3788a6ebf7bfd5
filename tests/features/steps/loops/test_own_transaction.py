"""Each row of an atomic `each()` has its own transaction, and a list of `each_batch()` shares one."""

import pytest
from django.contrib.auth.models import User
from django.db import connection, connections, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave.models import Mark
from tests.app.models import Account
from tests.features.steps.loops.support import balances, create_accounts, credit, loop_over
from tests.features.steps.support import DAY
from tests.worker.database_servers import query_column

pytestmark = [pytest.mark.only_on("postgres"), pytest.mark.django_db(transaction=True)]

MARKS = Mark._meta.db_table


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


def tenants_seen_by_trigger():
    return query_column("default", "SELECT tenant FROM audit.seen ORDER BY account")


@pytest.mark.usefixtures("deferred_trigger")
def test_a_local_setting_reaches_only_its_own_row_and_that_rows_triggers(plain_workflow):
    inherited = []

    def credit_as_tenant(account):
        inherited.extend(query_column("default", "SELECT coalesce(current_setting('shop.tenant', true), '')"))
        credit_as_own_tenant(account)

    plain_workflow.start(loop_over(create_accounts(3), credit_as_tenant, atomic=True))

    assert inherited == ["", "", ""]
    assert tenants_seen_by_trigger() == ["tenant 1", "tenant 2", "tenant 3"]


@pytest.mark.usefixtures("deferred_trigger")
def test_the_rows_of_a_list_share_their_transaction(plain_workflow):
    accounts = create_accounts(4)

    def credit_all(rows):
        for account in rows:
            credit_as_own_tenant(account)

    plain_workflow.start(
        lambda context: context.each_batch("book", accounts, credit_all, batch_size=2, atomic=True)
    )

    assert tenants_seen_by_trigger() == ["tenant 2", "tenant 2", "tenant 4", "tenant 4"]


def test_a_deferred_constraint_fails_only_the_row_that_breaks_it(plain_workflow):
    def credit_and_break_constraint(account):
        credit(account)
        if account.pk == 3:
            User.groups.through.objects.create(user_id=404, group_id=404)

    runs = plain_workflow.start(
        loop_over(create_accounts(4), credit_and_break_constraint, atomic=True), until=DAY
    )

    assert balances() == [1, 1, 0, 0]
    assert runs[-1].error.__notes__ == ["In the step 'book', at app.Account 3."]


def test_a_row_sends_one_statement_before_its_function_and_one_after(plain_workflow):
    def count_statements(rows):
        Account.objects.all().delete()
        accounts = create_accounts(rows)
        with CaptureQueriesContext(connection) as queries:
            plain_workflow.start(loop_over(accounts, str, atomic=True))
        return sum(each["sql"] not in ("BEGIN", "COMMIT") for each in queries)

    count_statements(2)  # the first run also checks the database

    assert count_statements(30) - count_statements(10) == 2 * 20


def test_the_position_is_not_searched_among_the_versions_that_an_old_snapshot_keeps(plain_workflow):
    accounts, pg_dump = create_accounts(5), connections.create_connection("default")
    with pg_dump.cursor() as cursor:
        cursor.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
    try:
        with CaptureQueriesContext(connection) as queries:
            plain_workflow.start(loop_over(accounts, atomic=True))
    finally:
        pg_dump.close()

    *_, update = (each["sql"] for each in queries if f"UPDATE {MARKS}" in each["sql"])
    with transaction.atomic():
        query_column("default", "SET LOCAL enable_seqscan = off")
        plan = query_column("default", f"EXPLAIN {update.rpartition(';')[2]}")
    assert any(f"Tid Scan on {MARKS}" in line for line in plan)


def test_a_loop_goes_on_if_its_mark_has_moved(plain_workflow):
    def move_mark():
        query_column("default", f"VACUUM FULL {MARKS}")

    def credit_and_move_mark(account):
        credit(account)
        transaction.on_commit(move_mark)

    accounts = create_accounts(5)

    def handler(context):
        context.step("charge", int)
        return context.each("book", accounts, credit_and_move_mark, atomic=True)

    runs = plain_workflow.start(handler)

    assert (len(runs), balances()) == (1, [1] * 5)
    assert [step.result for step in plain_workflow.result.steps()] == [0, 5]
