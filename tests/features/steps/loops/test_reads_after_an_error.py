"""How fresh the rows of a loop are, also after an interruption."""

import pytest
from django.contrib.auth.models import Group, User
from django.db import connection, transaction
from django.db.models import F, Prefetch
from django.test.utils import CaptureQueriesContext

from django_backwave.features.steps.loops import row_loop
from tests.app.models import Account
from tests.features.steps.loops.support import balances, create_accounts, credit_then_raise, loop_over
from tests.features.steps.support import DAY


def test_a_plain_retry_records_its_rows_one_by_one_but_reads_one_page(plain_workflow):
    recorded, fail_once = [], credit_then_raise({1: [OSError()]})

    def function(account):
        recorded.append(plain_workflow.result.steps()[0].result)
        fail_once(account)

    plain_workflow.start(loop_over(create_accounts(30), function), limit=1)
    with CaptureQueriesContext(connection) as queries:
        plain_workflow.run(DAY)

    assert sum(each["sql"].startswith("SELECT") and "app_account" in each["sql"] for each in queries) == 1
    assert recorded[1:] == list(range(30))


@pytest.mark.only_on("sqlite")
def test_an_atomic_retry_on_sqlite_loses_no_write_from_between_its_commits(workflow, monkeypatch):
    errors, charged = [OSError()], []

    def deposit_after_each_charge(*_):
        while charged:
            charged.pop()
            Account.objects.update(cents=F("cents") + 100)

    def charge(account):
        if errors:
            raise errors.pop()
        account.cents -= 1
        account.save()
        charged.append(account)

    # The loop reports its progress between two commits, which is when another process could write.
    monkeypatch.setattr(row_loop, "report_progress", deposit_after_each_charge)
    workflow.start(loop_over(create_accounts(3), charge, atomic=True), until=DAY)

    assert balances() == [299] * 3


@pytest.mark.parametrize("failures", [0, 1])
def test_an_atomic_loop_does_not_overwrite_what_its_callbacks_have_written(workflow, failures):
    errors = [OSError()] * failures

    def charge(account):
        if errors:
            raise errors.pop()
        account.cents -= 1
        account.save()
        transaction.on_commit(lambda: Account.objects.update(cents=F("cents") + 100))

    workflow.start(loop_over(create_accounts(3), charge, atomic=True), until=DAY)

    assert balances() == [299] * 3


def test_a_page_is_used_no_longer_than_a_batch_would_last(plain_workflow, clock):
    errors, seen = [OSError()], []

    def work_slowly(account):
        if errors:
            raise errors.pop()
        seen.append(account.cents)
        Account.objects.update(cents=account.pk)
        clock.advance(seconds=0.6)

    plain_workflow.start(loop_over(create_accounts(5), work_slowly), until=DAY)

    assert seen == [0, 0, 2, 2, 4]


def test_whole_batches_follow_the_single_rows_without_a_gap_or_a_repeat(plain_workflow):
    function = credit_then_raise({6: [OSError()]})

    plain_workflow.start(loop_over(create_accounts(17), function, batch_size=4), until=DAY)

    assert (plain_workflow.end, balances()) == (("succeeded", 17), [1] * 5 + [2] + [1] * 11)


@pytest.mark.parametrize(
    ("atomic", "batch_size", "letters"), [(False, 500, 12), (False, 3, 9), (True, 500, 3)]
)
def test_a_replay_visits_the_same_rows_as_a_worker(workflow, batch_size, letters, atomic):
    def send_letter_to_household(account):
        first = account.pk - (account.pk - 1) % 4
        Account.objects.filter(pk__range=(first, first + 3)).update(cents=1)

    unsent = create_accounts(12).filter(cents=0)
    workflow.start(loop_over(unsent, send_letter_to_household, batch_size=batch_size, atomic=atomic))

    assert workflow.end == ("succeeded", letters)


@pytest.mark.parametrize(("later_keys", "visited"), [([1, 3], [1, 3]), ([], [1])])
def test_a_replay_shows_that_the_handler_builds_another_query(plain_workflow, later_keys, visited):
    accounts, keys, seen = create_accounts(3), [[1, 2, 3]], []
    plain_workflow.replay = True

    def handler(context):
        rows = accounts.filter(pk__in=keys.pop() if keys else later_keys)
        return context.each("book", rows, lambda account: seen.append(account.pk))

    plain_workflow.start(handler)

    assert seen == visited


@pytest.mark.parametrize("is_nested", [False, True])
def test_an_atomic_loop_runs_its_locking_prefetches_for_each_row(plain_workflow, is_nested):
    group, errors, seen = Group.objects.create(name="0"), [OSError()], []
    group.user_set.set([User.objects.create(username=name) for name in "abc"])
    lookup = Prefetch("groups", Group.objects.select_for_update())
    if is_nested:
        members = Prefetch("user_set", User.objects.select_for_update())
        lookup = Prefetch("groups", Group.objects.prefetch_related(members))

    def count_up(user):
        if errors:
            raise errors.pop()
        [own_group] = user.groups.all()
        seen.append(own_group.name)
        Group.objects.update(name=str(len(seen)))

    plain_workflow.start(loop_over(User.objects.prefetch_related(lookup), count_up, atomic=True), until=DAY)

    assert seen == ["0", "1", "2"]
