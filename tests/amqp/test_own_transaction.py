"""On PostgreSQL, no message gets another's settings or deferred triggers, unless they share a batch."""

# ruff: noqa: S608 - the SQL is built from constants

import sys
from contextlib import contextmanager, suppress
from functools import partial
from unittest import mock

import pytest
from django.db import IntegrityError, connection, transaction
from psycopg import sql as composed

from django_backwave.models import Job, Received
from django_backwave.testing import receive, run_jobs
from tests.amqp.support import make_delivery, recorded_payments
from tests.app.models import Entry
from tests.support.databases import child_environment
from tests.support.optional_programs import require_module
from tests.support.processes import Process
from tests.worker.tenant_hook import HOOK

pytestmark = [pytest.mark.only_on("postgres"), pytest.mark.django_db(transaction=True)]

#: A role that every server has, and that may neither read nor delete the records of messages.
TENANT_ROLE = "pg_monitor"

LEDGER = f"""
    CREATE TABLE ledger.booking (tenant text DEFAULT current_setting('app.tenant', true), cents int);
    ALTER TABLE ledger.booking ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own_rows ON ledger.booking USING (tenant = current_setting('app.tenant', true));
    GRANT USAGE ON SCHEMA ledger TO {TENANT_ROLE};
    GRANT ALL ON ledger.booking TO {TENANT_ROLE};
    CREATE FUNCTION ledger.check_balance() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF (SELECT sum(cents) FROM ledger.booking) <> 0 THEN RAISE 'unbalanced'; END IF;
        RETURN NULL;
    END $$;
    CREATE CONSTRAINT TRIGGER balanced AFTER INSERT OR UPDATE OR DELETE ON ledger.booking
        INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION ledger.check_balance();
"""


def execute(sql, params=None):
    with connection.cursor() as cursor:
        cursor.execute(sql, params)
        return cursor.fetchall() if cursor.description else None


def current_setting(name):
    return execute("SELECT current_setting(%s, true)", [name])[0][0] or ""


@pytest.fixture(autouse=True)
def _ledger_schema(transactional_db):
    entries = Entry._meta.db_table
    execute("CREATE SCHEMA ledger")
    execute(f"GRANT ALL ON {entries} TO {TENANT_ROLE}")
    yield
    connection.close()
    execute(f"DROP SCHEMA ledger CASCADE; REVOKE ALL ON {entries} FROM {TENANT_ROLE}")


def apply_messages(payments, *actions):
    """Apply a message for each action. Return the messages' numbers, with one list for each transaction."""
    transactions = {}

    def run(number, action):
        transactions.setdefault(execute("SELECT txid_current()")[0], []).append(number)
        action()

    payments.then = {number: partial(run, number, action) for number, action in enumerate(actions)}
    payments.apply(*map(make_delivery, range(len(actions))))
    return list(transactions.values())


def do_nothing():
    pass


def book(tenant, *amounts):
    execute(f"SET LOCAL ROLE {TENANT_ROLE}")
    execute("SELECT set_config('app.tenant', %s, true)", [tenant])
    for cents in amounts:
        execute("INSERT INTO ledger.booking (cents) VALUES (%s)", [cents])


def book_balanced():
    book("ada", 5, -5)


class TestDeferredTriggers:
    def test_a_trigger_checks_each_booking_as_its_own_tenant(self, payments):
        execute(LEDGER)

        apply_messages(
            payments, partial(book, "ada", 5), partial(book, "bob", 5, -5), partial(book, "eve", 0)
        )

        assert execute("SELECT DISTINCT tenant FROM ledger.booking ORDER BY 1") == [("bob",), ("eve",)]
        assert [job.payload["args"][0]["id"] for job in Job.objects.all()] == ["m0"]
        assert (recorded_payments(), len(payments.acked)) == ([1, 2], 3)

    def test_a_later_message_cannot_balance_an_earlier_one(self, payments):
        execute(LEDGER)

        apply_messages(payments, partial(book, "ada", 5), partial(book, "ada", -5))

        assert (execute("SELECT * FROM ledger.booking"), Job.objects.count()) == ([], 2)

    def test_a_hook_does_not_defer_the_immediate_constraints_of_a_batch(self, payments, settings):
        settings.BACKWAVE = {"AROUND": [HOOK]}
        execute("CREATE TABLE ledger.seat (number int UNIQUE DEFERRABLE INITIALLY IMMEDIATE)")
        payments.declare(batch=2)

        assert apply_messages(payments, take_seat_if_free, take_seat_if_free) == [[0, 1]]


def take_seat_if_free():
    with suppress(IntegrityError), transaction.atomic():
        execute("INSERT INTO ledger.seat VALUES (1)")


def call_set_config():
    with connection.cursor() as cursor:
        cursor.callproc("set_config", ["app.tenant", "ada", True])


def set_through_a_wrapper():
    def prefix(run, sql, *arguments):
        return run(f"SELECT set_config('app.tenant', 'ada', true); {sql}", *arguments)

    with connection.execute_wrapper(prefix):
        execute("SELECT 1")


def set_in_a_nested_function():
    execute("""
        CREATE FUNCTION ledger.put(text) RETURNS text RETURN set_config('app.' || $1, 'ada', true);
        CREATE FUNCTION ledger.log_in() RETURNS text RETURN ledger.put('tenant');
        SELECT ledger.log_in()""")


def set_in_a_pipeline():
    with connection.connection.pipeline():
        execute_on_driver("SET LOCAL app.tenant = 'ada'")


def execute_on_driver(sql):
    connection.connection.execute(sql)


WAYS_TO_SET_THE_TENANT = {
    "SET LOCAL": partial(execute, "SET LOCAL app.tenant = 'ada'"),
    "a second statement": partial(execute, "SELECT 1; set local \"app.tenant\" TO 'ada'"),
    "composed SQL": partial(execute, composed.SQL("SET LOCAL app.tenant = {}").format("ada")),
    "parameters": partial(execute, "SELECT set_config(%s, %s, %s)", ["app.tenant", "ada", True]),
    "DO": partial(execute, "DO $$ BEGIN PERFORM set_config('app.tenant', 'ada', true); END $$"),
    "callproc": call_set_config,
    "an execute wrapper": set_through_a_wrapper,
    "the driver's cursor": partial(execute_on_driver, "SET LOCAL app.tenant = 'ada'"),
    "a pipeline": set_in_a_pipeline,
    "a computed name": set_in_a_nested_function,
    "SET for the session": partial(execute, "SET app.tenant = 'ada'"),
}


@contextmanager
def hook_that_sets_the_first_tenant(context):
    if not recorded_payments():
        execute("SET LOCAL app.tenant = 'ada'")
    yield


class TestLocalSettings:
    @pytest.fixture
    def seen(self):
        return []

    @pytest.fixture
    def read_tenant(self, seen):
        return lambda: seen.append(current_setting("app.tenant"))

    @pytest.mark.parametrize("way", WAYS_TO_SET_THE_TENANT)
    def test_a_tenant_ends_with_its_message(self, payments, seen, read_tenant, way):
        def set_and_read():
            WAYS_TO_SET_THE_TENANT[way]()
            read_tenant()

        assert apply_messages(payments, read_tenant, set_and_read, read_tenant) == [[0], [1], [2]]
        assert seen == ["", "ada", ""]

    def test_a_batch_shares_its_settings_like_a_loop_inside_one_atomic_block(
        self, payments, seen, read_tenant
    ):
        payments.declare(batch=2)

        transactions = apply_messages(payments, WAYS_TO_SET_THE_TENANT["SET LOCAL"], read_tenant, read_tenant)

        assert transactions == [[0, 1], [2]]
        assert seen == ["ada", ""]

    @pytest.mark.parametrize(
        ("statement", "name"),
        [
            (f"SET LOCAL ROLE {TENANT_ROLE}; SET LOCAL work_mem = '77MB'", "role"),
            (f"SET LOCAL log_statement = 'ddl'; SET LOCAL ROLE {TENANT_ROLE}", "log_statement"),
            (f"SET LOCAL SESSION AUTHORIZATION {TENANT_ROLE}", "session_authorization"),
            ("SET LOCAL TIME ZONE 'Asia/Tokyo'", "timezone"),
            ("SET LOCAL SCHEMA 'ledger'", "search_path"),
            ("SET LOCAL synchronous_commit = off", "synchronous_commit"),
            ("SET LOCAL lock_timeout = '77s'", "lock_timeout"),
        ],
    )
    def test_a_built_in_setting_gets_the_sessions_value_again(self, payments, seen, statement, name):
        before, change = current_setting(name), partial(execute, statement)

        transactions = apply_messages(payments, change, lambda: seen.append(current_setting(name)), change)

        assert (transactions, seen) == ([[0], [1], [2]], [before])

    def test_a_hooks_setting_ends_with_its_message(self, payments, seen, read_tenant, settings):
        settings.BACKWAVE = {"AROUND": [f"{__name__}.hook_that_sets_the_first_tenant"]}

        apply_messages(payments, read_tenant, read_tenant)

        assert seen == ["ada", ""]

    def test_the_messages_of_a_failed_batch_are_tried_alone(self, payments, seen, read_tenant):
        payments.declare(batch=100)

        apply_messages(payments, lambda: 1 / 0, WAYS_TO_SET_THE_TENANT["SET LOCAL"], read_tenant)

        assert (seen, recorded_payments()) == ([""], [1, 2])

    def test_each_commit_is_as_durable_as_the_projects_unless_its_own_message_asks_otherwise(
        self, payments, seen
    ):
        usual = current_setting("synchronous_commit")
        other = "local" if usual != "local" else "on"

        def commit(commit=connection.commit):
            seen.append(current_setting("synchronous_commit"))
            commit()

        with mock.patch.object(connection, "commit", commit):
            apply_messages(
                payments, do_nothing, partial(execute, f"SET LOCAL synchronous_commit = {other}"), do_nothing
            )

        assert seen == [usual, other, usual]


def transaction_id():
    return execute("SELECT txid_current()")[0][0]


class TestCodeThatRemembersItsSettings:
    @pytest.fixture
    def deposit(self):
        """A handler's work, with a helper that sets the tenant only once in each transaction."""
        execute("CREATE TABLE ledger.account AS SELECT 'ada' AS tenant, 0 AS cents")
        transactions_with_tenant = set()

        def deposit():
            if transaction_id() not in transactions_with_tenant:
                transactions_with_tenant.add(transaction_id())
                execute("SET LOCAL app.tenant = 'ada'")
            execute(
                "UPDATE ledger.account SET cents = cents + 1 WHERE tenant = current_setting('app.tenant')"
            )

        return deposit

    def test_every_deposit_is_applied_if_the_tenant_is_set_once_per_transaction(self, payments, deposit):
        apply_messages(payments, *[deposit] * 40)

        assert execute("SELECT cents FROM ledger.account") == [(40,)]
        assert Received.objects.count() == 40

    def test_no_deposit_relies_on_the_tenant_of_a_message_that_has_failed(self, payments, deposit):
        def deposit_and_fail():
            deposit()
            raise ValueError("no such account")

        apply_messages(payments, deposit_and_fail, deposit, deposit)

        assert execute("SELECT cents FROM ledger.account") == [(2,)]
        assert Job.objects.count() == 1

    def test_no_deposit_relies_on_a_tenant_that_a_handlers_own_savepoint_has_undone(self, payments, deposit):
        def deposit_and_undo():
            with transaction.atomic():
                deposit()
                transaction.set_rollback(True)

        apply_messages(payments, deposit_and_undo, deposit, deposit)

        assert execute("SELECT cents FROM ledger.account") == [(2,)]

    def test_an_audit_trigger_writes_one_changeset_for_each_transaction(self, payments):
        execute("""
            CREATE TABLE ledger.changeset (transaction_id bigint PRIMARY KEY);
            CREATE TABLE ledger.payment (cents int);
            CREATE FUNCTION ledger.audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                IF current_setting('audit.is_written', true) IS DISTINCT FROM 'yes' THEN
                    INSERT INTO ledger.changeset VALUES (txid_current());
                    PERFORM set_config('audit.is_written', 'yes', true);
                END IF;
                RETURN NULL;
            END $$;
            CREATE TRIGGER audit AFTER INSERT ON ledger.payment EXECUTE FUNCTION ledger.audit()""")

        apply_messages(payments, *[partial(execute, "INSERT INTO ledger.payment VALUES (1)")] * 40)

        assert recorded_payments() == list(range(40))
        assert not Job.objects.exists()


class TestRoles:
    @pytest.mark.parametrize(
        "statement",
        [f"SET LOCAL ROLE {TENANT_ROLE}", "SET LOCAL search_path = ledger", "SELECT ledger.enter()"],
    )
    @pytest.mark.parametrize("messages", [1, 3])
    def test_a_message_may_leave_a_role_or_path_that_cannot_reach_our_tables(
        self, payments, statement, messages
    ):
        execute(
            f"CREATE FUNCTION ledger.enter() RETURNS text RETURN set_config('role', '{TENANT_ROLE}', true)"
        )

        apply_messages(payments, *[partial(execute, statement)] * messages)

        assert payments.calls == list(range(messages))
        assert recorded_payments() == list(range(messages))

    def test_the_test_helper_accepts_such_a_message_too(self, payments):
        payments.then[0] = partial(execute, f"SET LOCAL ROLE {TENANT_ROLE}")

        assert receive("payments", {"number": 0})

    @pytest.mark.parametrize("later_messages", [0, 2])
    def test_a_deferred_trigger_cannot_bypass_row_level_security(self, payments, later_messages):
        """The consumer's own role also sees the other tenant's row, with which this booking would balance."""
        execute(f"{LEDGER} SET session_replication_role = replica")
        execute("INSERT INTO ledger.booking VALUES ('bob', -5); RESET session_replication_role")

        apply_messages(payments, partial(book, "ada", 5), *[do_nothing] * later_messages)

        assert execute("SELECT tenant FROM ledger.booking") == [("bob",)]
        assert Job.objects.count() == 1

    def test_a_message_that_has_become_a_job_succeeds_if_it_takes_its_role_back(self, payments):
        """This is the remedy that G7 gives."""
        execute(LEDGER)

        def book_and_take_role_back():
            book_balanced()
            execute("SET CONSTRAINTS ALL IMMEDIATE; SET LOCAL ROLE NONE")

        payments.fail(0)
        payments.apply(make_delivery(0))
        payments.then[0] = book_and_take_role_back
        run_jobs()

        assert execute("SELECT count(*) FROM ledger.booking") == [(2,)]


def test_a_message_that_rolls_its_transaction_back_is_not_applied(payments):
    apply_messages(payments, partial(execute_on_driver, "ROLLBACK"))

    assert not Received.objects.exists()
    assert Job.objects.count() == 1


@pytest.mark.parametrize(("batch", "transactions"), [(1, 10), (100, 1)])
def test_a_transaction_has_one_statement_before_its_handlers_and_one_after(payments, batch, transactions):
    payments.declare(batch=batch)
    sent = []

    def note_statement(run, sql, *arguments):
        sent.append(sql)
        return run(sql, *arguments)

    payments.apply(make_delivery(99))  # the first message also checks the database
    with connection.execute_wrapper(note_statement):
        payments.apply(*map(make_delivery, range(10)))

    assert len([sql for sql in sent if Entry._meta.db_table not in sql]) == 2 * transactions


#: Applies messages of which every second sets a tenant, and prints what the others find.
BATCH_SCRIPT = """
import sys
from django.conf import settings
database = settings.DATABASES["default"]
{setup}
import django
django.setup()
from django.db import connection
from tests.amqp.support import PaymentsHandler, make_delivery

payments, seen = PaymentsHandler(), []

def handle(message):
    with connection.cursor() as cursor:
        if message.body["number"] == 0:
            cursor.execute("SELECT set_config(%s, %s, true)", ["app.tenant", "ada"])
        elif message.body["number"] == 2:
            cursor.callproc("set_config", ["app.other", "bob", True])
        elif message.body["number"] == 4:
            cursor.execute("INSERT INTO ledger.booking (cents) VALUES (0)")
        else:
            cursor.execute(
                "SELECT concat(current_setting('app.tenant', true), current_setting('app.other', true)), "
                "txid_current()"
            )
            seen.append(cursor.fetchone())

payments.handle(handle)
payments.apply(*map(make_delivery, range(6)))
tenants, transactions = zip(*seen)
print("tenants", list(tenants), "transactions", len(set(transactions)), file=sys.stderr)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "setup"),
    [
        ("psycopg2", 'sys.modules["psycopg"] = None'),
        ("psycopg", 'database["OPTIONS"]["server_side_binding"] = True'),
        ("dj_db_conn_pool", 'database["ENGINE"] = "dj_db_conn_pool.backends.postgresql"'),
    ],
    ids=["psycopg2", "server-side binding", "a wrapped engine"],
)
def test_messages_are_separated_with_other_drivers_and_engines(module, setup):
    require_module(module)
    execute(LEDGER)
    process = Process([sys.executable, "-c", BATCH_SCRIPT.format(setup=setup)], child_environment())
    try:
        assert process.wait_for("tenants").strip() == "tenants ['', '', ''] transactions 3"
    finally:
        process.end()
