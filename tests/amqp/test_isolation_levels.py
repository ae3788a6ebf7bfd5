"""A message's handler has the project's isolation level, and commits with what its hooks have set."""

from contextlib import suppress

import pytest
from django.contrib.auth.models import Permission
from django.contrib.contenttypes.models import ContentType
from django.db import OperationalError, connection, transaction
from django.db.models import F

from django_backwave.models import Job
from django_backwave.worker.running import project_level
from tests.amqp.support import make_delivery
from tests.app.models import Account, Entry
from tests.store.isolation_levels import connected_at
from tests.support.factories import second_connection
from tests.worker.tenant_hook import HOOK, tenant

pytestmark = [pytest.mark.only_on("postgres", "mysql"), pytest.mark.django_db(transaction=True)]


@pytest.fixture
def other(transactional_db, monkeypatch):
    """Put the test's connection at REPEATABLE READ, and give another alias."""
    monkeypatch.setattr(project_level, "MAX_PAUSE_SECONDS", 0.0)
    Account.objects.create(cents=0)
    with second_connection() as alias, connected_at("REPEATABLE READ"):
        yield alias


def deposit(payments, other, conflicts):
    account = Account.objects.get()
    if len(payments.calls) <= conflicts:
        Account.objects.using(other).update(cents=F("cents") + 100)
    account.cents += 1
    with suppress(OperationalError), transaction.atomic():
        account.save()


def test_a_message_that_conflicts_is_applied_once_and_loses_no_update(payments, other):
    payments.then[1] = lambda: deposit(payments, other, conflicts=5)

    payments.apply(make_delivery(1))

    assert (Account.objects.get().cents, Entry.objects.count()) == (501, 1)
    assert (len(payments.acked), Job.objects.count()) == (1, 0)


def test_a_message_that_always_conflicts_becomes_a_job(payments, other, monkeypatch):
    monkeypatch.setattr(project_level, "MAX_FREE_CONFLICTS", 2)
    payments.then[1] = lambda: deposit(payments, other, conflicts=999)

    payments.apply(make_delivery(1))

    assert (Entry.objects.count(), Job.objects.get().failures) == (0, 0)


@pytest.mark.only_on("mysql")
def test_a_handler_that_begins_with_a_lock_sees_what_was_committed_before(payments, other):
    if connection.mysql_is_mariadb:
        connection.settings_dict["OPTIONS"]["init_command"] = "SET innodb_snapshot_isolation = OFF"
        connection.close()
    seen = []

    def lock_just_after_another_commit():
        Entry.objects.using(other).create(key="earlier")
        Account.objects.select_for_update().get()
        seen.append(Entry.objects.filter(key="earlier").exists())

    payments.then[1] = lock_just_after_another_commit
    payments.apply(make_delivery(1))

    assert seen == [True]


def test_a_duplicate_is_skipped(payments, other):
    payments.apply(make_delivery(1), make_delivery(1))

    assert (payments.calls, len(payments.acked)) == ([1], 2)


@pytest.fixture
def _hook(settings):
    settings.BACKWAVE = {**getattr(settings, "BACKWAVE", {}), "AROUND": [HOOK]}


@pytest.mark.usefixtures("_hook")
def test_a_callback_has_the_variables_of_the_hooks(payments):
    seen = []
    payments.then[1] = lambda: transaction.on_commit(lambda: seen.append(tenant.get()))

    payments.apply(make_delivery(1))

    assert seen == ["acme"]


@pytest.mark.only_on("postgres")
@pytest.mark.usefixtures("_hook")
def test_each_message_of_a_batch_may_defer_its_constraints(payments):
    def write_child_first():
        Permission.objects.create(content_type_id=9999, codename="early")
        ContentType.objects.create(pk=9999, app_label="late", model="late")

    payments.declare(batch=2)
    payments.then[2] = write_child_first

    payments.apply(make_delivery(1), make_delivery(2))

    assert (payments.calls, Job.objects.count()) == ([1, 2], 0)
