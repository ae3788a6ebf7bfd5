"""At REPEATABLE READ on MariaDB and MySQL, our reads leave the snapshot to the handler's first read."""

from contextlib import contextmanager

import pytest
from django.contrib.auth.models import Permission
from django.contrib.contenttypes.models import ContentType
from django.db import connection, transaction
from django.db.models import Prefetch
from django.db.models.signals import post_init

from django_backwave import job
from django_backwave.testing import run_jobs
from tests.app.models import Account, Entry
from tests.docs.conftest import empty_registries  # noqa: F401
from tests.store.isolation_levels import set_session_level
from tests.store.snapshots import use_repeatable_read
from tests.support.factories import second_connection

pytestmark = [
    pytest.mark.only_on("mysql"),
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("empty_registries"),
]


@pytest.fixture
def account(transactional_db):
    with connection.cursor() as cursor:
        use_repeatable_read(cursor, snapshot_isolation=False)
    yield Account.objects.create(cents=100)
    connection.close()


def withdraw_just_after_another_withdrawal(*_):
    with second_connection() as other:
        Entry.objects.using(other).get_or_create(key="first", value="80")
    account = Account.objects.select_for_update().get()
    if account.cents - sum(int(entry.value) for entry in Entry.objects.all()) >= 80:
        Entry.objects.create(key="second", value="80")


def withdraw_from_instance(account: Account):
    withdraw_just_after_another_withdrawal()


def withdraw_from_list(accounts: list[Account]):
    withdraw_just_after_another_withdrawal()


def withdraw_in_step(context, account: Account):
    context.step("withdraw", withdraw_just_after_another_withdrawal, atomic=True)


def withdraw_in_loop(context, method: str):
    loop = getattr(context, method)
    loop("withdraw", Account.objects.all(), withdraw_just_after_another_withdrawal, atomic=True)


def run_job(function, *args, **options):
    job(name="shop.withdraw", **options)(function).enqueue(*args)
    return [each.outcome for each in run_jobs()]


WITH_STEP = {"takes_context": True, "steps": ["withdraw"]}

WITHDRAWALS = {
    "instance": lambda account: run_job(withdraw_from_instance, account, atomic=True),
    "list of instances": lambda account: run_job(withdraw_from_list, [account], atomic=True),
    "step": lambda account: run_job(withdraw_in_step, account, **WITH_STEP),
    "each": lambda _: run_job(withdraw_in_loop, "each", **WITH_STEP),
    "each_batch": lambda _: run_job(withdraw_in_loop, "each_batch", **WITH_STEP),
}


@pytest.mark.parametrize("snapshot_isolation", [False, True])
@pytest.mark.parametrize("work", WITHDRAWALS)
def test_a_handler_that_begins_with_a_lock_sees_the_earlier_withdrawal(account, work, snapshot_isolation):
    with connection.cursor() as cursor:
        use_repeatable_read(cursor, snapshot_isolation=snapshot_isolation)

    assert WITHDRAWALS[work](account) == ["succeeded"]

    assert [entry.key for entry in Entry.objects.all()] == ["first"]


def note_whether_account_is_locked(_):
    with second_connection() as other, transaction.atomic(other):
        is_free = bool(Account.objects.using(other).select_for_update(skip_locked=True))
    Entry.objects.create(key="account", value="free" if is_free else "locked")


def visit_locked_rows(context, method: str):
    loop = getattr(context, method)
    loop("withdraw", Account.objects.select_for_update(), note_whether_account_is_locked, atomic=True)


@pytest.mark.parametrize("method", ["each", "each_batch"])
def test_a_loop_keeps_the_locks_of_its_queryset(account, method):
    run_job(visit_locked_rows, method, **WITH_STEP)

    assert Entry.objects.get().value == "locked"


def visit_rows_with_locked_prefetch(context):
    locked = Prefetch("content_type", ContentType.objects.select_for_update())
    rows = Permission.objects.filter(codename="add_account").prefetch_related(locked)
    context.each("withdraw", rows, note_whether_content_type_is_locked, atomic=True)


def note_whether_content_type_is_locked(permission):
    with second_connection() as other, transaction.atomic(other):
        rows = ContentType.objects.using(other).filter(pk=permission.content_type_id)
        is_free = bool(rows.select_for_update(skip_locked=True))
    Entry.objects.create(key="content type", value="free" if is_free else "locked")


def test_a_loop_keeps_the_locks_of_a_prefetch(account):
    run_job(visit_rows_with_locked_prefetch, **WITH_STEP)

    assert Entry.objects.get().value == "locked"


def ignore_account(account: Account):
    pass


def test_a_write_during_the_read_of_an_argument_survives(account):
    def audit_read(instance, **_):
        if not instance.get_deferred_fields():
            Entry.objects.create(key="audit", value="0")

    job(name="shop.withdraw", atomic=True)(ignore_account).enqueue(account)
    post_init.connect(audit_read, sender=Account)
    try:
        assert [each.outcome for each in run_jobs()] == ["succeeded"]
    finally:
        post_init.disconnect(audit_read, sender=Account)

    assert Entry.objects.filter(key="audit").exists()


def test_reading_an_argument_does_not_lock_it(account):
    run_job(note_whether_account_is_locked, account, atomic=True)

    assert Entry.objects.get().value == "free"


def test_at_serializable_an_argument_stays_locked(account):
    set_session_level("SERIALIZABLE")

    run_job(note_whether_account_is_locked, account, atomic=True)

    assert Entry.objects.get().value == "locked"


def test_with_snapshot_isolation_nobody_changes_an_argument_before_the_commit(account):
    with connection.cursor() as cursor:
        use_repeatable_read(cursor, snapshot_isolation=True)

    run_job(note_whether_account_is_locked, account, atomic=True)

    assert Entry.objects.get().value == "locked"


@contextmanager
def write_before_handler(context):
    Entry.objects.create(key="hook", value="0")
    yield


def test_the_write_of_a_hook_survives_the_read_of_an_argument(account, settings):
    settings.BACKWAVE = {**getattr(settings, "BACKWAVE", {}), "AROUND": [f"{__name__}.write_before_handler"]}

    assert run_job(note_whether_account_is_locked, account, atomic=True) == ["succeeded"]

    assert Entry.objects.filter(key="hook").exists()
