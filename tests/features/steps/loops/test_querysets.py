"""Which rows a loop visits, and which arguments it refuses."""

from datetime import date
from random import Random

import pytest
from django.contrib.auth.models import Group, User
from django.db import connection
from django.db.models import Count, OuterRef, QuerySet, Subquery, Window
from django.db.models.functions import RowNumber
from django.test.utils import CaptureQueriesContext

from django_backwave import Snooze
from tests.app.models import Account, GiftVoucher, Seat, Voucher
from tests.features.steps.loops.support import balances, create_accounts, credit, credit_then_raise, loop_over
from tests.features.steps.support import DAY, flow

ACCOUNTS = Account.objects.all()
RANK = Window(RowNumber(), order_by="cents")


@pytest.mark.parametrize("count", [0, 1, 3, 4])
def test_each_batch_passes_full_lists_and_never_an_empty_one(workflow, count):
    accounts, batches = create_accounts(count), []

    workflow.start(lambda context: context.each_batch("book", accounts, batches.append, batch_size=3))

    assert workflow.end == ("succeeded", count)
    assert [len(batch) for batch in batches] == {0: [], 1: [1], 3: [3], 4: [3, 1]}[count]


def test_atomic_loop_does_not_read_its_rows_through_an_overridden_first(workflow):
    class NoFirst(QuerySet):
        def first(self):
            return None

    create_accounts(3)
    visited = []

    workflow.start(lambda context: context.each("book", NoFirst(Account), visited.append, atomic=True))

    assert visited == list(Account.objects.order_by("pk"))


@pytest.mark.parametrize("model", [Voucher, GiftVoucher])
@pytest.mark.parametrize("atomic", [False, True])
def test_uuid_keys_are_visited_in_the_order_of_the_database(workflow, model, atomic):
    visited = []
    for _ in range(9):
        model.objects.create()

    workflow.start(loop_over(model.objects, visited.append, batch_size=2, atomic=atomic))

    assert visited == list(model.objects.order_by("pk"))


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("atomic", [False, True])
def test_composite_keys_with_unusual_text_are_each_visited_once(workflow, seed, atomic):
    random, visited = Random(seed), []
    halls = ["", "a", "A", "ä", "a b", "B", "10", "9", "%", "'", '"', "\\", "$row", "日本", "🎭"]
    seats = [Seat(hall=random.choice(halls), day=date(2027, 1, random.randint(1, 12))) for _ in range(60)]
    Seat.objects.bulk_create(seats, ignore_conflicts=True)

    workflow.start(loop_over(Seat.objects, visited.append, batch_size=random.randint(1, 7), atomic=atomic))

    assert visited == list(Seat.objects.order_by("hall", "day"))


@pytest.mark.parametrize("atomic", [False, True])
def test_rows_that_a_join_repeats_are_visited_and_counted_once(plain_workflow, atomic):
    users, visited = [User.objects.create(username=name) for name in "abc"], []
    for name in "xyz":
        Group.objects.create(name=name).user_set.set(users)
    members = User.objects.filter(groups__name__gt="")
    plain_workflow.replay = True

    [first] = plain_workflow.start(loop_over(members, visited.append, batch_size=2, atomic=atomic), limit=1)
    assert first.result.progress[:2] == (1, 3)
    plain_workflow.run()

    assert visited == users


@pytest.mark.parametrize("atomic", [False, True])
def test_rows_keep_their_aggregates_and_prefetches(workflow, django_assert_num_queries, atomic):
    Group.objects.create(name="staff").user_set.set([User.objects.create(username=name) for name in "abc"])
    users = User.objects.annotate(memberships=Count("groups")).filter(memberships=1)
    visited = []

    workflow.start(loop_over(users.prefetch_related("groups"), visited.append, batch_size=2, atomic=atomic))

    with django_assert_num_queries(0):
        assert [(user.memberships, len(user.groups.all())) for user in visited] == [(1, 1)] * 3


@pytest.mark.parametrize("function", [credit, Account.delete])
def test_rows_that_leave_the_filter_make_the_loop_skip_no_others(workflow, function):
    unpaid = create_accounts(7).filter(cents=0)

    workflow.start(loop_over(unpaid.select_for_update(), function, batch_size=2, atomic=True))

    assert (workflow.end, unpaid.count()) == (("succeeded", 7), 0)


def test_rows_after_the_first_last_key_are_not_visited(workflow):
    def replace_last_account(account):
        if account.pk == 1:
            Account.objects.filter(pk=3).update(id=4)

    runs = workflow.start(loop_over(create_accounts(3), replace_last_account, batch_size=1))

    assert (workflow.end, runs[-1].result.progress[:3]) == (("succeeded", 2), (2, 2, "book"))


@pytest.mark.parametrize("atomic", [False, True])
def test_rows_with_automatic_keys_are_visited_if_they_enter_the_filter_in_time(plain_workflow, atomic):
    def admit_next_account(account):
        Account.objects.filter(pk=account.pk + 1).update(cents=1)

    create_accounts(9).filter(pk__in=[1, 7]).update(cents=1)

    plain_workflow.start(loop_over(ACCOUNTS.filter(cents=1), admit_next_account, batch_size=1, atomic=atomic))

    assert plain_workflow.end == ("succeeded", 7)


@pytest.mark.parametrize("atomic", [False, True])
def test_a_deploy_may_widen_the_filter_of_a_loop_over_automatic_keys(plain_workflow, atomic):
    some = create_accounts(7).filter(pk__in=[1, 3, 5, 7])
    plain_workflow.start(loop_over(some, credit_then_raise({3: [Snooze(60)]}), atomic=atomic))
    Account.objects.update(cents=0)

    plain_workflow.deploy(loop_over(ACCOUNTS, atomic=atomic))
    plain_workflow.run(DAY)

    assert balances() == [0, 1, 1, 1, 1, 1, 1]


def test_a_loop_counts_once_and_reads_each_batch_with_one_query(plain_workflow):
    accounts = create_accounts(100)

    with CaptureQueriesContext(connection) as queries:
        plain_workflow.start(loop_over(accounts, str, batch_size=10))

    reads = [query["sql"] for query in queries if "app_account" in query["sql"]]
    assert (len(reads), sum("COUNT(" in sql for sql in reads)) == (12, 1)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"rows": [1]}, "takes a queryset, got list"),
        ({"rows": ACCOUNTS[:2]}, "a sliced queryset"),
        ({"rows": ACCOUNTS.values("pk")}, "Use only()"),
        ({"rows": ACCOUNTS.values_list("pk", flat=True)}, "Use only()"),
        ({"rows": ACCOUNTS.union(ACCOUNTS)}, "union() can't"),
        ({"rows": ACCOUNTS.distinct("cents")}, "distinct() with fields"),
        ({"rows": ACCOUNTS.annotate(rank=RANK)}, "a Window"),
        ({"rows": ACCOUNTS.filter(cents__lt=RANK)}, "a Window"),
        ({"rows": ACCOUNTS.order_by("-pk")}, "ordered by ['-pk']"),
        ({"rows": ACCOUNTS.extra(order_by=["cents"])}, "ordered by ['cents']"),
        ({"rows": ACCOUNTS.reverse()}, "Remove reverse()"),
        ({"rows": ACCOUNTS.select_for_update()}, "Pass atomic=True"),
        ({"rows": ACCOUNTS.select_for_update(skip_locked=True), "atomic": True}, "skip_locked"),
        ({"rows": ACCOUNTS.using("other").select_for_update(), "atomic": True}, "transaction on 'other'"),
        ({"function": None}, "without calling it"),
        ({"function": flow}, ".enqueue."),
        ({"function": lambda account: (yield credit(account))}, "a generator"),
        ({"function": Account.adelete, "atomic": True}, "got a coroutine"),
        ({"batch_size": 0}, "from 1 to 100,000, got 0"),
        ({"batch_size": 100_001}, "got 100001"),
        ({"batch_size": True}, "got True"),
    ],
)
def test_unsafe_arguments_are_refused_before_the_first_row(plain_workflow, arguments, message):
    [run] = plain_workflow.start(loop_over(**{"rows": create_accounts(2)} | arguments))

    assert (plain_workflow.end[0], balances()) == ("dead-lettered", [0, 0])
    assert message in str(run.error)


def test_a_key_whose_text_cannot_be_read_back_is_refused(plain_workflow, monkeypatch):
    monkeypatch.setattr(Account._meta.pk, "value_to_string", lambda account: f"<Id {account.pk}>")

    plain_workflow.start(loop_over(create_accounts(2)))

    assert "can't store its position in app.Account" in plain_workflow.end[1]
    assert balances() == [0, 0]


class ReadRouter:
    def db_for_read(self, model, **hints):
        return "other" if model is Account else None


class ReplicaRouter(ReadRouter):
    def db_for_write(self, model, **hints):
        return "default"


@pytest.mark.django_db(databases=["default", "other"])
@pytest.mark.parametrize(("alias", "count"), [(None, 3), ("other", 1)])
def test_a_lagging_replica_is_read_only_if_the_queryset_names_it(workflow, settings, alias, count):
    Account.objects.using("other").create(pk=1, cents=0)
    settings.DATABASE_ROUTERS = [ReplicaRouter()]

    workflow.start(loop_over(create_accounts(3).using(alias), atomic=True))

    assert workflow.end == ("succeeded", count)


def test_a_model_that_is_routed_only_for_reads_is_refused(plain_workflow, settings):
    settings.DATABASE_ROUTERS = [ReadRouter()]

    [run] = plain_workflow.start(loop_over(ACCOUNTS))

    assert "name the primary database with using()" in str(run.error)


@pytest.mark.parametrize("wrap", [lambda keys: keys, Subquery], ids=["queryset", "Subquery"])
def test_a_slice_that_was_moved_into_a_subquery_is_refused_too(plain_workflow, wrap):
    create_accounts(4).filter(pk__in=[1, 4]).update(cents=-1)
    two_poorest = ACCOUNTS.filter(pk__in=wrap(ACCOUNTS.order_by("cents", "-pk").values("pk")[:2]))

    [run] = plain_workflow.start(loop_over(two_poorest, batch_size=1))

    assert balances() == [-1, 0, 0, -1]
    assert "a sliced subquery" in str(run.error)


@pytest.mark.only_on("sqlite", "postgres")  # MySQL has no LIMIT in a subquery of IN
def test_a_sliced_subquery_for_each_row_is_accepted(plain_workflow):
    first_with_same_balance = ACCOUNTS.filter(cents=OuterRef("cents")).order_by("pk").values("pk")[:1]

    plain_workflow.start(loop_over(create_accounts(3).filter(pk__in=first_with_same_balance), str))

    assert plain_workflow.end == ("succeeded", 1)


@pytest.mark.parametrize(
    ("outer_rows", "state", "expected_balances"),
    [(ACCOUNTS, "succeeded", [1, 1, 1]), (ACCOUNTS.filter(cents=0), "dead-lettered", [1, 0, 0])],
    ids=["same list", "shrinking list"],
)
def test_numbered_loops_fail_if_their_querysets_have_moved(
    plain_workflow, outer_rows, state, expected_balances
):
    snoozes = [Snooze(1)]

    def credit_or_snooze(account):
        if account.pk == 2 and snoozes:
            raise snoozes.pop()
        credit(account)

    def handler(context):
        for number, account in enumerate(outer_rows.order_by("pk")):
            context.each(f"book:{number}", ACCOUNTS.filter(pk=account.pk), credit_or_snooze)

    create_accounts(3)
    plain_workflow.start(handler, until=DAY)

    assert (plain_workflow.end[0], balances()) == (state, expected_balances)
