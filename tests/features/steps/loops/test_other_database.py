"""An atomic loop logs a write to the database of its rows, if its transaction is on another."""

import pytest
from django.db import connections

from tests.app.models import Account, Entry
from tests.features.steps.loops.support import loop_over

OUTSIDE = "kind=outside_transaction"


@pytest.mark.django_db(databases=["default", "other"])
def test_an_execute_wrapper_that_the_function_installs_stays(plain_workflow):
    wrappers, added = connections["other"].execute_wrappers, []

    def trace(run, *statement):
        return run(*statement)

    def install_once(account):
        if trace not in wrappers:
            wrappers.append(trace)

    def handler(context):
        before = list(wrappers)
        context.each("book", Account.objects.using("other"), install_once, atomic=True)
        added.extend(each for each in wrappers if each not in before)
        wrappers[:] = before

    Account.objects.using("other").create(cents=0)
    plain_workflow.start(handler)

    assert added == [trace]


@pytest.mark.django_db(databases=["default", "other"])
@pytest.mark.parametrize(
    ("atomic", "written_to", "is_logged"),
    [(True, "other", True), (True, "default", False), (False, "other", False)],
)
def test_an_atomic_loop_logs_a_write_to_the_other_database_of_its_rows(
    plain_workflow, caplog, atomic, written_to, is_logged
):
    accounts = Account.objects.using("other")
    accounts.bulk_create(Account(pk=pk, cents=0) for pk in (1, 2))

    def bill(account):
        account.refresh_from_db()
        Entry.objects.using(written_to).create(key=str(account.pk))

    plain_workflow.start(loop_over(accounts.all(), bill, atomic=atomic))

    assert (plain_workflow.end, caplog.text.count(OUTSIDE)) == (("succeeded", 2), is_logged)
    assert ("writes to 'other'" in caplog.text) is is_logged
