"""A loop logs when it meets its own new rows, or writes outside its transaction, and is silent otherwise."""

from datetime import date
from uuid import UUID

import pytest
from django.db import connections

from django_backwave.features.steps.loops import created_rows
from tests.app.models import Account, Entry, GiftVoucher, Seat, Voucher
from tests.features.steps.loops.support import loop_over

pytestmark = [pytest.mark.rest, pytest.mark.extra_on("postgres", "mysql")]

OWN_ROW = "kind=loop_meets_own_row"
OUTSIDE = "kind=outside_transaction"


def key(number):
    return UUID(f"{number:08x}-0000-4000-8000-{number:012x}")


def create_vouchers(model=Voucher):
    for number in (10, 20, 30):
        model.objects.create(id=key(number), note="old")
    return model.objects.all()


def successors():
    return [Voucher(id=key(number), note="new") for number in (25, 26)]


def at_first_row(action):
    return lambda voucher: action() if voucher.pk == key(10) else None


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize(
    "create",
    [
        lambda: [each.save() for each in successors()],
        lambda: Voucher.objects.bulk_create(successors()),
        lambda: [GiftVoucher.objects.create(id=each.id) for each in successors()],
    ],
    ids=["save", "bulk_create", "child_model"],
)
def test_a_loop_that_meets_its_own_rows_visits_them_and_logs_once(plain_workflow, caplog, create, atomic):
    plain_workflow.start(loop_over(create_vouchers(), at_first_row(create), batch_size=1, atomic=atomic))

    assert plain_workflow.end == ("succeeded", 5)
    assert caplog.text.count(OWN_ROW) == 1
    assert "a row of app.Voucher" in caplog.text
    assert str(key(25)) not in caplog.text


def test_an_execute_wrapper_that_the_function_installs_stays(plain_workflow):
    wrappers, added = connections["default"].execute_wrappers, []

    def trace(run, *statement):
        return run(*statement)

    def install_once(voucher):
        if trace not in wrappers:
            wrappers.append(trace)

    def handler(context):
        before = list(wrappers)
        context.each("book", Voucher.objects.all(), install_once)
        added.extend(each for each in wrappers if each not in before)
        wrappers[:] = before

    create_vouchers()
    plain_workflow.start(handler)

    assert added == [trace]


def test_each_batch_notices_its_own_rows_with_composite_keys(plain_workflow, caplog):
    Seat.objects.bulk_create(Seat(hall="a", day=date(2027, 1, day)) for day in (1, 9))

    def add_next_days(seats):
        if seats[0].day.day == 1:
            Seat.objects.bulk_create(Seat(hall="a", day=date(2027, 1, day)) for day in (2, 3))

    plain_workflow.start(
        lambda context: context.each_batch("book", Seat.objects, add_next_days, batch_size=1)
    )

    assert (plain_workflow.end, caplog.text.count(OWN_ROW)) == (("succeeded", 4), 1)


def test_new_rows_that_the_filter_leaves_out_are_not_logged(plain_workflow, caplog):
    create = at_first_row(lambda: Voucher.objects.bulk_create(successors()))

    plain_workflow.start(loop_over(create_vouchers().filter(note="old"), create, batch_size=1))

    assert (plain_workflow.end, OWN_ROW in caplog.text) == (("succeeded", 3), False)


@pytest.mark.parametrize("write", ["save", "ignore_conflicts", "update_conflicts"])
def test_writing_a_later_row_that_exists_is_not_logged(plain_workflow, caplog, write):
    options = {write: True}
    if write == "update_conflicts":
        has_target = connections["default"].features.supports_update_conflicts_with_target
        options |= {"update_fields": ["note"], "unique_fields": ["id"] if has_target else None}

    def write_later_rows():
        later = list(Voucher.objects.exclude(pk=key(10)))
        return later[0].save() if write == "save" else Voucher.objects.bulk_create(later, **options)

    plain_workflow.start(loop_over(create_vouchers(), at_first_row(write_later_rows), batch_size=1))

    assert (plain_workflow.end, OWN_ROW in caplog.text) == (("succeeded", 3), False)


@pytest.mark.django_db
def test_only_a_bounded_number_of_new_rows_is_remembered(monkeypatch):
    monkeypatch.setattr(created_rows, "MAX_REMEMBERED_ROWS", 3)
    created = created_rows.CreatedRows(Voucher, "default")

    with created.watching():
        vouchers = Voucher.objects.bulk_create(Voucher() for _ in range(5))

    assert [created.includes_any([each]) for each in vouchers] == [True, True, True, False, False]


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
