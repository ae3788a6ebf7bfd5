"""The rows of an atomic loop's batch share a transaction, and `batch_size=1` gives each row its own."""

import pytest

from tests.app.models import Account
from tests.features.steps.loops.support import create_accounts, credit, loop_over
from tests.worker.database_servers import query_column

pytestmark = [pytest.mark.rest, pytest.mark.only_on("postgres"), pytest.mark.django_db(transaction=True)]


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
        query_column("default", f"SELECT set_config('shop.tenant', 'tenant {account.pk}', true)")
        credit(account)

    plain_workflow.start(loop_over(create_accounts(3), credit_as_tenant, atomic=True, batch_size=batch_size))

    assert plain_workflow.end == ("succeeded", 3)
    assert inherited == inherited_by_rows
    assert query_column("default", "SELECT tenant FROM audit.seen ORDER BY account") == seen_by_trigger
