"""What `delay()` writes, and on which connection."""

import asyncio
import json
from base64 import b64decode
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from celery import Celery, current_app
from django.contrib.auth.models import Group
from django.db import DatabaseError, IntegrityError, OperationalError, connection, transaction
from django.test.utils import CaptureQueriesContext
from django.urls import reverse
from kombu import Exchange, Queue
from kombu import exceptions as kombu_errors

from django_backwave import JobState, why
from django_backwave.client import discovery, registry
from django_backwave.core.operation import Disposition
from django_backwave.exceptions import InvalidJob
from django_backwave.logs import warn_once
from django_backwave.models import Job, Mark, Worker
from django_backwave.monitoring.why import find_celery_job_ids
from django_backwave.store.claim.claim import claim
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.enqueue import enqueue
from django_backwave.store.maintenance import keep_option
from django_backwave.store.running import celery_marks
from django_backwave.testing import run_jobs
from tests.store.cursors import claim_and_run, trace_inserts

pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.repeat_on("postgres"),
]

servers = pytest.mark.only_on("postgres", "mysql")


@pytest.fixture(autouse=True)
def no_sender_is_left(tasks):
    """The sender's connection would keep the test's database from being dropped."""
    from django.db import connections

    from django_backwave.contrib.celery.connection import call_in_sender_thread

    yield
    call_in_sender_thread(connections.close_all)


def test_apply_async_stores_queue_priority_eta_and_time_limit_on_the_job(tasks, settings):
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


def test_an_unknown_name_is_enqueued_but_not_registered(tasks):
    sent = tasks.app.send_task("billing.charge", ["a\0b"], task_id="x" * 150)

    job = Job.objects.get()
    assert (job.name, job.tags.get().value, why(sent).id) == ("billing.charge", "x" * 100, job.pk)
    assert registry.resolve("billing.charge") is None


def test_eager_mode_and_events_write_no_job(tasks):
    with mock.patch.dict(tasks.app.conf.changes, task_always_eager=True):
        assert tasks.add.delay(1, 2).result == 3
    with tasks.app.events.default_dispatcher() as dispatcher:
        dispatcher.send("task-sent", uuid="x")

    assert not Job.objects.exists()


def test_importing_celery_app_does_not_change_current_app(tasks, settings, tmp_path, monkeypatch):
    from django_backwave.contrib.celery import project

    (tmp_path / "imported_late.py").write_text("from celery import Celery\napp = Celery('late')")
    monkeypatch.syspath_prepend(tmp_path)
    settings.BACKWAVE = {"CELERY_APP": "imported_late"}

    assert (project.app().main, current_app.main) == ("late", "project")


@pytest.mark.parametrize(
    ("broker", "name", "silenced", "warnings"),
    [
        ("memory://", "add", [], 1),
        ("memory://", "of.another.service", [], 0),
        ("memory://", "add", ["django_backwave.E012"], 0),
        ("backwave://", "add", [], 0),
    ],
)
def test_a_task_that_goes_to_another_broker_is_logged_once(
    tasks, settings, caplog, broker, name, silenced, warnings
):
    settings.SILENCED_SYSTEM_CHECKS = silenced
    warn_once.cache_clear()

    with Celery("other", broker=broker, set_as_current=False) as other:
        for _ in range(2):
            other.send_task(name, [1, 2])
    tasks.note.delay("ours")

    logged = [each.split(":")[0] for each in caplog.messages if "other_broker" in each]
    assert logged == ["action=other_broker name=add"] * warnings


def test_a_test_suite_s_broker_in_memory_is_not_logged(tasks, caplog):
    warn_once.cache_clear()

    with Celery(broker="memory://", set_as_current=False) as app:
        app.task(name="in_memory", shared=False)(lambda: None)
        with mock.patch("django_backwave.contrib.celery.project.app", return_value=app):
            app.send_task("in_memory")

    assert "other_broker" not in caplog.text


def test_a_rollback_removes_the_task(tasks):
    with pytest.raises(ValueError, match="no"), transaction.atomic():
        tasks.add.delay(1, 2)
        assert Job.objects.exists()
        raise ValueError("no")

    assert not Job.objects.exists()


@pytest.mark.only_on("postgres")
def test_delay_in_a_transaction_runs_one_query(tasks, django_assert_num_queries):
    with transaction.atomic(), django_assert_num_queries(1):
        tasks.add.delay(1, 2)


def test_a_trace_has_the_sql_of_each_delay_and_of_each_start(tasks):
    with transaction.atomic(), trace_inserts(Job) as delays:
        for _ in range(3):
            tasks.add.delay(1, 2)
    with trace_inserts(Mark) as starts:
        claim_and_run("celery")

    assert (len(delays), len(starts), Mark.objects.count()) == (3, 3, 3)


def test_delay_survives_a_rollback_on_another_database(tasks):
    with transaction.atomic(using="other"):
        tasks.add.delay(1, 2)
        transaction.set_rollback(True, using="other")

    assert Job.objects.count() == 1


@servers
def test_detached_task_and_task_sent_in_a_broken_transaction_survive_rollback(tasks):
    with transaction.atomic():
        tasks.alarm.delay()
        with pytest.raises(IntegrityError):
            [Group.objects.create(name="twice") for _ in range(2)]
        tasks.add.delay(1, 2)

    assert sorted(Job.objects.values_list("name", flat=True)) == ["add", "alarm"]


@pytest.mark.only_on("postgres")
def test_delay_survives_a_transaction_aborted_by_raw_sql(tasks):
    with transaction.atomic(), connection.cursor() as cursor:
        with pytest.raises(DatabaseError):
            cursor.execute("SELECT 1 / 0")
        assert not connection.needs_rollback
        tasks.add.delay(1, 2)

    assert Job.objects.count() == 1


@pytest.mark.only_on("postgres")
def test_a_read_only_transaction_can_send_only_a_detached_task(tasks):
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET TRANSACTION READ ONLY")
        tasks.alarm.delay()
        with pytest.raises(DatabaseError, match="read-only"):
            tasks.add.delay(1, 2)

    assert Job.objects.get().name == "alarm"


@servers
def test_delay_opens_no_connection_that_a_fork_would_inherit(tasks):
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
def test_delay_creates_one_job_if_the_insert_reply_is_lost(tasks, is_written):
    insert = enqueue.insert_one_without_time

    def lose(*args, **options):
        if is_written:
            insert(*args, **options)
        error = OperationalError("server closed the connection")
        error.disposition = Disposition.UNKNOWN
        raise error

    with mock.patch.object(enqueue, "insert_one_without_time", lose):
        tasks.add.delay(1, 2)

    assert Job.objects.count() == 1


def test_an_outage_is_kombu_s_error_only_outside_a_transaction(tasks):
    with mock.patch.object(
        enqueue, "insert_one_without_time", side_effect=OperationalError("away")
    ) as insert:
        with pytest.raises(kombu_errors.OperationalError):
            tasks.add.delay(1, 2)
        assert insert.call_count == 4
        with pytest.raises(OperationalError), transaction.atomic():
            tasks.add.delay(1, 2)


def test_a_topic_reaches_each_bound_queue(tasks):
    tasks.add.apply_async((1, 2), exchange="feeds", routing_key="news.today", exchange_type="topic")

    assert sorted(Job.objects.values_list("queue", flat=True)) == ["archive", "news"]


def test_duplicate_task_creates_no_job_and_is_revoked(tasks):
    first, second = tasks.keyed.delay(7), tasks.keyed.delay(order_id=7)

    assert (first.state, second.state) == ("PENDING", "REVOKED")
    assert Job.objects.get().key == "receipt:7"
    (tasks.keyed.s(7) | tasks.add.s(1)).delay()  # others wait for this one
    assert Job.objects.count() == 2


def test_limited_task_waits_in_the_lane_of_its_tenant(tasks):
    tasks.limited.delay(tenant=7)

    assert Job.objects.values_list("state", "lane").get() == (JobState.WAITING, "limited/t7")


def test_unsupported_commands_and_invalid_messages_raise_and_create_no_job(tasks):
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


def test_task_protocol_1_and_kombu_consumers_raise_not_supported(tasks):
    from django_backwave.contrib.celery.control import NotSupported

    with Celery(broker="backwave://", set_as_current=False) as old:
        old.conf.task_protocol = 1
        with pytest.raises(NotSupported, match="protocol 2"):
            old.send_task("add")
    with tasks.app.connection() as broker:
        with pytest.raises(NotSupported, match="celery worker and Flower"):
            tasks.app.amqp.TaskConsumer(broker).consume()
        with pytest.raises(NotSupported, match="celery worker and Flower"):
            tasks.app.events.Receiver(broker).capture(limit=1, timeout=1, wakeup=False)
        with pytest.raises(NotSupported, match="can take tasks"):
            broker.default_channel.basic_get("celery")
    assert not Job.objects.exists()


def test_kombu_logs_no_missing_hostname_warning(tasks, caplog):
    with tasks.app.connection() as broker:
        broker.info()

    assert not caplog.records


def test_a_queue_is_empty_before_the_first_migrate(tasks):
    with mock.patch.object(Job._meta, "db_table", "not_yet"), tasks.app.connection() as broker:
        assert broker.default_channel.client.llen("celery") == 0


def test_inspect_hello_returns_none_without_raising(tasks):
    assert tasks.app.control.inspect(timeout=0.05).hello("celery@old") is None


def test_queue_declare_counts_messages_lazily(tasks, django_assert_num_queries):
    assert not Job.objects.exists()  # with a connection of its own, this thread needs no sender
    tasks.add.delay(1, 2)

    with tasks.app.connection() as broker:
        channel = broker.default_channel
        with django_assert_num_queries(0):
            declared = channel.queue_declare(queue="celery", durable=True, auto_delete=False)
            assert Queue()(channel).declare().startswith("amq.gen")
        assert declared.message_count == 1
        assert tuple(Queue("celery")(channel).queue_declare()) == ("celery", 1, 0)


def test_queue_length_excludes_delayed_tasks_and_purge_includes_them(tasks):
    sent = [tasks.add.delay(1, 2), tasks.add.apply_async((1, 2), countdown=600)]

    with tasks.app.connection() as broker:
        channel = broker.default_channel
        assert (
            channel.client.llen("celery") == channel.queue_declare("celery", passive=True).message_count == 1
        )
        [listed] = map(json.loads, channel.client.lrange("celery", 0, -1))
        assert (listed["headers"]["id"], json.loads(b64decode(listed["body"]))[0]) == (sent[0].id, [1, 2])
    assert tasks.app.control.purge() == 2
    assert [each.state for each in sent] == ["REVOKED", "REVOKED"]


def test_lindex_counts_due_tasks_from_either_end(tasks):
    tasks.add.apply_async((1, 2), countdown=600)
    oldest, newest = (tasks.add.delay(1, 2).id for _ in range(2))

    with tasks.app.connection() as broker:
        client = broker.default_channel.client
        found = [json.loads(client.lindex("celery", index)) for index in (0, 1, -1, -2)]
        assert [client.lindex("celery", 2), client.lindex("celery", -3), client.lindex("news", -1)] == [
            None
        ] * 3

    assert [each["headers"]["id"] for each in found] == [newest, oldest, oldest, newest]
    assert found[0]["created"] == pytest.approx(Job.objects.latest("pk").due_at.timestamp(), abs=60)


def test_a_purge_warns_of_the_delayed_tasks_that_it_cancels(tasks, caplog):
    tasks.add.delay(1, 2)
    assert (tasks.app.control.purge(), caplog.messages) == (1, [])
    tasks.flaky.delay(1, countdown=600)
    run_jobs(raise_errors=False)
    tasks.add.apply_async((1, 2), countdown=600)
    tasks.add.delay(1, 2)
    caplog.clear()

    assert tasks.app.control.purge() == 3

    [warning] = caplog.messages
    assert warning.startswith("action=delayed_tasks_purged queue=celery count=2: ")


@pytest.mark.parametrize(("prefix", "length"), [("", 36), ("…", 8), ("", 8)])
def test_a_revoke_takes_the_id_of_the_job(tasks, prefix, length):
    sent, other = tasks.add.delay(1, 2), tasks.note.delay(1)
    job_id = Job.objects.get(name="add").pk

    tasks.app.control.revoke(shown := prefix + str(job_id)[-length:])

    assert Job.objects.get(state=JobState.CANCELLED).pk == job_id
    assert [sent.state, other.state] == ["REVOKED", "PENDING"]
    assert tasks.app.AsyncResult(shown).state == "PENDING"


def test_a_claimed_task_is_reserved_until_it_starts(tasks):
    sent, waiting = tasks.add.delay(1, 2), tasks.add.delay(3, 4)
    claim(ClaimRequest("celery", 1, 1, 60.0), worker="w", using="default")
    inspect = tasks.app.control.inspect(limit=1)

    with mock.patch(
        "django_backwave.contrib.celery.inspect_replies.live_workers", return_value=[Worker(name="w")]
    ):
        [info] = inspect.reserved()["w"]
        assert inspect.query_task(sent.id, waiting.id) == {"w": {sent.id: ["reserved", info]}}
        assert inspect.active() == {"w": []}


def test_inspect_answers_with_celery_s_fields(tasks):
    tasks.add.delay(1, 2)
    [job] = claim(ClaimRequest("celery", 1, 1, 60.0), worker="w", using="default").jobs
    before = datetime.now(UTC)
    celery_marks.mark_started(job.key, worker="w", using="default")
    worker = Worker(name="w", pid=7, names=["limited", "add"], queues=["news", "other"])
    worker.seen_at = worker.started_at = before
    inspect = tasks.app.control.inspect(limit=1)

    with mock.patch("django_backwave.contrib.celery.inspect_replies.live_workers", return_value=[worker]):
        [info], names, queues, stats = (
            getattr(inspect, each)()["w"] for each in ("active", "registered", "active_queues", "stats")
        )

    assert before.timestamp() - 1 < info["time_start"] < datetime.now(UTC).timestamp() + 1
    assert (info["acknowledged"], info["worker_pid"]) == (True, 7)
    assert names == ["add", "limited [rate_limit=1/m]"]
    assert (queues[0]["exchange"]["name"], queues[0]["routing_key"]) == ("feeds", "news.#")
    assert (stats["rusage"]["maxrss"], stats["pool"]["writes"]["total"]) == (0, 0)
    assert ("ssl" in stats["broker"], "password" in stats["broker"]) == (True, False)


@servers
@pytest.mark.parametrize("module", ["celery_once.tasks", "celery_singleton.singleton"])
def test_celery_once_and_singleton_tasks_are_detached_by_default(tasks, module):
    def body(): ...

    locking = type("Locking", (tasks.app.Task,), {"__module__": module})
    with mock.patch.dict(tasks.app.tasks), transaction.atomic():
        for name, options in {"locks": {}, "joins": {"backwave": {"detached": False}}}.items():
            tasks.app.task(body, name=name, base=locking, shared=False, **options).delay()
        transaction.set_rollback(True)

    assert Job.objects.get().name == "locks"


def test_the_admin_finds_a_task_by_its_id_and_shows_its_arguments(tasks, admin_client):
    sent = tasks.spell.apply_async(("<b>",), headers={"longer": "than what the list reads" * 200})

    found = admin_client.get(reverse("admin:django_backwave_job_changelist"), {"q": sent.id}).text
    page = admin_client.get(reverse("admin:django_backwave_job_change", args=[Job.objects.get().pk])).text

    assert 'bw-arguments">(&#x27;&lt;b&gt;&#x27;)</code>' in found
    assert "<details><summary>JSON</summary>" in page
    assert "<b>" not in page


@pytest.mark.parametrize("given", ["argsrepr", "kwargsrepr", "chain", "pickle", "none"])
def test_admin_hides_arguments_masked_by_argsrepr_or_kwargsrepr(tasks, admin_client, given):
    at = datetime(2030, 1, 1, tzinfo=UTC)
    call = tasks.add.signature((("s3cret", at),), {"y": "s3cret" + "x" * 2000})
    texts = {"argsrepr": "(***,)", "kwargsrepr": "{'y': ***}"}
    if given == "chain":
        (tasks.add.s(1, 2) | call.set(**texts)).delay()
    elif given == "pickle":
        call.apply_async(serializer="pickle", **texts)
    else:
        call.apply_async(**{name: text for name, text in texts.items() if name == given})

    page = admin_client.get(reverse("admin:django_backwave_job_change", args=[Job.objects.get().pk])).text

    assert ("<summary>JSON</summary>" in page) is (given == "none")
    assert ("***" in page) is (given not in ("chain", "none"))
    if given != "none":
        assert page.count("s3cret") == (given in texts)


def test_keep_option_controls_when_a_tasks_job_is_pruned(tasks):
    def body(): ...

    with mock.patch.dict(tasks.app.tasks):
        tasks.app.task(body, name="reset", shared=False, backwave={"keep": 0}).delay()
        tasks.add.delay(1, 2)
        discovery.discover()
    Job.objects.update(state=JobState.SUCCEEDED, finished_at=datetime.now(UTC) - timedelta(minutes=2))

    assert keep_option.prune(registry.keep_seconds_by_name(), keep_done=None, using="default") == 1
    assert Job.objects.get().name == tasks.add.name


def test_many_ids_are_looked_up_together(tasks, django_assert_num_queries):
    spared, *sent = (tasks.add.delay(1, 2) for _ in range(6))
    ids = [each.id for each in sent]

    with django_assert_num_queries(1):
        found = find_celery_job_ids(" ".join(ids), using="default")
    with CaptureQueriesContext(connection) as queries:
        tasks.app.control.revoke([*ids, "without a job"])

    assert any(ids[0] in each["sql"] and ids[-1] in each["sql"] for each in queries)
    assert found == set(Job.objects.filter(state=JobState.CANCELLED).values_list("pk", flat=True))
    assert {each.state for each in (*sent, tasks.app.AsyncResult("without a job"))} == {"REVOKED"}
    assert (len(found), spared.state) == (5, "PENDING")
