"""What `delay()` writes, and on which connection."""

import asyncio
from datetime import UTC, datetime
from unittest import mock

import pytest
from django.contrib.auth.models import Group
from django.db import IntegrityError, OperationalError, connection, transaction
from django.urls import reverse
from kombu import Exchange
from kombu import exceptions as kombu_errors

from django_backwave import JobState, why
from django_backwave.client import builtin
from django_backwave.core.operation import Disposition
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Job

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])

servers = pytest.mark.only_on("postgres", "mysql")


@pytest.fixture(autouse=True)
def no_sender_is_left(tasks):
    """The sender's connection would keep the test's database from being dropped."""
    from django.db import connections

    from django_backwave.contrib.celery.connection import by_sender

    yield
    by_sender(connections.close_all)


def test_a_task_is_a_job_with_its_options(tasks, settings):
    eta = datetime(9999, 1, 1, tzinfo=UTC)
    settings.BACKWAVE |= {"CELERY_LOW_FIRST": True}
    sent = tasks.add.apply_async((1, 2), queue="mail", priority=200, eta=eta, time_limit=0.5)

    job = Job.objects.get()
    assert (job.name, job.queue, job.priority, job.due_at, job.timeout_seconds) == (
        "add",
        "mail",
        -100,
        eta,
        1,
    )
    assert why(sent.id).id == why(sent).id == job.pk


def test_a_rollback_removes_the_task(tasks):
    with pytest.raises(ValueError, match="no"), transaction.atomic():
        tasks.add.delay(1, 2)
        assert Job.objects.exists()
        raise ValueError("no")

    assert not Job.objects.exists()


@pytest.mark.only_on("postgres")
def test_in_a_transaction_it_is_one_statement(tasks, django_assert_num_queries):
    with transaction.atomic(), django_assert_num_queries(1):
        tasks.add.delay(1, 2)


def test_beside_another_database_s_transaction_it_is_written_at_once(tasks):
    with transaction.atomic(using="other"):
        tasks.add.delay(1, 2)
        transaction.set_rollback(True, using="other")

    assert Job.objects.count() == 1


@servers
def test_a_detached_task_and_one_in_a_broken_transaction_outlive_it(tasks):
    with transaction.atomic():
        tasks.alarm.delay()
        with pytest.raises(IntegrityError):
            [Group.objects.create(name="twice") for _ in range(2)]
        tasks.add.delay(1, 2)

    assert sorted(Job.objects.values_list("name", flat=True)) == ["add", "alarm"]


@servers
def test_it_opens_no_connection_that_a_fork_would_inherit(tasks):
    connection.close()
    tasks.add.delay(1, 2)

    assert connection.connection is None
    assert Job.objects.count() == 1


def test_a_coroutine_can_send(tasks):
    async def view():
        tasks.add.delay(1, 2)

    asyncio.run(view())

    assert Job.objects.count() == 1


@pytest.mark.parametrize("is_written", [True, False])
def test_a_lost_reply_makes_one_job(tasks, is_written):
    insert = builtin.enqueue.add_one

    def lose(*args, **options):
        if is_written:
            insert(*args, **options)
        error = OperationalError("server closed the connection")
        error.disposition = Disposition.UNKNOWN
        raise error

    with mock.patch.object(builtin, "enqueue", add_one=lose):
        tasks.add.delay(1, 2)

    assert Job.objects.count() == 1


def test_an_outage_is_kombu_s_error_only_outside_a_transaction(tasks):
    with mock.patch.object(builtin, "insert", side_effect=OperationalError("away")) as insert:
        with pytest.raises(kombu_errors.OperationalError):
            tasks.add.delay(1, 2)
        assert insert.call_count == 4
        with pytest.raises(OperationalError), transaction.atomic():
            tasks.add.delay(1, 2)


def test_a_topic_reaches_each_bound_queue(tasks):
    tasks.add.apply_async((1, 2), exchange="feeds", routing_key="news.today", exchange_type="topic")

    assert sorted(Job.objects.values_list("queue", flat=True)) == ["archive", "news"]


def test_a_duplicate_makes_no_job_and_its_result_ends(tasks):
    first, second = tasks.keyed.delay(7), tasks.keyed.delay(order_id=7)

    assert (first.state, second.state) == ("PENDING", "REVOKED")
    assert Job.objects.get().key == "receipt:7"
    (tasks.keyed.s(7) | tasks.add.s(1)).delay()  # others wait for this one
    assert Job.objects.count() == 2


def test_a_limit_has_the_task_s_tenant(tasks):
    tasks.limited.delay(tenant=7)

    assert Job.objects.values_list("state", "lane").get() == (JobState.WAITING, "limited/t7")


def test_what_cannot_be_sent_is_refused(tasks):
    from django_backwave.contrib.celery.control import NotSupported

    everyone = Exchange("all", type="fanout")
    with pytest.raises(NotSupported, match="broadcast"):
        tasks.add.apply_async((1, 2), exchange=everyone, exchange_type="fanout", declare=[everyone])
    with pytest.raises(NotSupported, match="no remote command 'shutdown'"):
        tasks.app.control.shutdown()
    with pytest.raises(NotSupported, match="SIGUSR1"):
        tasks.app.control.revoke("x", terminate=True, signal="SIGUSR1")
    with pytest.raises(InvalidJob, match="more than 8,388,608"):
        tasks.spell.delay("x" * 2**23)
    with pytest.raises(InvalidJob, match="must be JSON"):
        tasks.add.apply_async((1, 2), headers={"thing": object()})
    assert not Job.objects.exists()


def test_a_worker_that_drains_the_old_broker_may_look_for_neighbours(tasks):
    assert tasks.app.control.inspect(timeout=0.05).hello("celery@old") is None


def test_the_length_of_a_queue_and_a_purge(tasks):
    sent = [tasks.add.delay(1, 2), tasks.add.apply_async((1, 2), countdown=600)]

    with tasks.app.connection() as broker:
        channel = broker.default_channel
        assert (
            channel.client.llen("celery") == channel.queue_declare("celery", passive=True).message_count == 1
        )
    assert tasks.app.control.purge() == 2
    assert [each.state for each in sent] == ["REVOKED", "REVOKED"]


def test_the_admin_finds_a_task_by_its_id_and_shows_its_arguments(tasks, admin_client):
    sent = tasks.spell.delay("<b>")

    found = admin_client.get(reverse("admin:django_backwave_job_changelist"), {"q": sent.id}).text
    page = admin_client.get(reverse("admin:django_backwave_job_change", args=[Job.objects.get().pk])).text

    assert 'bw-arguments">(&#x27;&lt;b&gt;&#x27;,)</code>' in found
    assert "<details><summary>Message</summary>" in page
    assert "<b>" not in page
