"""Real consumers take from the real broker, and are killed, and lose it."""

import json
import os
import signal
from datetime import UTC, datetime

import pytest
from django.db import connection
from django.test import override_settings

from django_backwave.core.states import JobState
from django_backwave.models import Consumer, Job, Received
from django_backwave.monitoring.doctor.bridge_checks import _check_broker
from tests.amqp.support import (
    FULL_SIZE,
    WITH_BROKER,
    command,
    consumer,
    end_leases,
    payment_message,
    recorded_payments,
    run_command,
    wait_until_done,
    worker,
)
from tests.app.models import Entry
from tests.integration.example.shop_process import running_shop
from tests.support.databases import chosen_database
from tests.support.processes import wait_until
from tests.support.tcp_proxy import Proxy
from tests.worker.project import touch_until_reloaded

pytestmark = [*WITH_BROKER, pytest.mark.repeat_on("postgres")]

QUORUM = {"x-queue-type": "quorum", "x-delivery-limit": 1_000_000}


def stop_consumer(process, rabbit):
    """Stop a consumer, and see that it has left nothing in the broker."""
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    wait_until(lambda: rabbit.depth("payments") == (0, 0))


@pytest.mark.parametrize("batch", ["1", "100"])
def test_duplicate_messages_are_applied_once_despite_killed_consumers(rabbit, monkeypatch, batch):
    monkeypatch.setenv("BACKWAVE_TEST_BATCH", batch)
    count, kills = (1500, 12) if FULL_SIZE else (200, 1)
    with consumer("--declare"):  # RabbitMQ 4 would drop messages of a plain quorum queue at the 21st kill
        pass
    rabbit.put("payments", [payment_message(number) for number in range(count) for _ in range(2)])
    for point in ("receive: row written", "receive: committed") * kills:
        killed = run_command("backwave_consume", BACKWAVE_TEST_DIE=f"{point} 3")
        assert killed.code == -signal.SIGKILL, killed

    with consumer() as first, consumer() as second, worker():
        for goal in range(100, count + 1, 100):  # in stages, so that only a standstill uses up a wait
            wait_until(lambda goal=goal: len(set(recorded_payments())) >= goal)
        wait_until(lambda: not rabbit.depth("payments")[0])
        first.send(signal.SIGTERM), first.wait()
        wait_until(lambda: rabbit.depth("payments") == (0, 1))
        stop_consumer(second, rabbit)
        wait_until_done()

    assert sorted(recorded_payments()) == list(range(count))
    print(f"\n{count} messages twice, {2 * kills} kills: {len(recorded_payments())} effects")


@pytest.mark.only_on("postgres")
def test_failing_and_crashing_messages_are_dead_lettered_and_block_no_others(rabbit):
    rabbit.declare("payments", **QUORUM)
    bad = {5: "fail", 20: "kill"}
    rabbit.put("payments", [payment_message(number, then=bad.get(number)) for number in range(40)])
    for _ in range(2):
        assert run_command("backwave_consume").code == -signal.SIGKILL

    with consumer() as process:
        wait_until(lambda: len(recorded_payments()) == 38)
        stop_consumer(process, rabbit)
    assert sorted(recorded_payments()) == [number for number in range(40) if number not in bad]
    jobs = Job.objects.order_by("pk")
    while (unfinished := jobs.exclude(state=JobState.DEAD_LETTERED)).exists():
        unfinished.filter(state=JobState.READY).update(due_at=datetime(2000, 1, 1, tzinfo=UTC))
        run_command("backwave_worker", "--drain", "--concurrency", "1"), end_leases()

    assert [(each.payload["args"][0]["id"], each.cause) for each in jobs] == [
        ("m5", "ValueError: no such account"),
        ("m20", "lease lapsed"),
    ]
    assert len(recorded_payments()) == 38


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("timeout", ["0", "80"])
def test_consumer_restart_preserves_message_order(rabbit, tmp_path, timeout):
    rabbit.declare("payments", **QUORUM)
    rabbit.put(
        "payments",
        [payment_message(n, hold=str(tmp_path)) if n == 1 else payment_message(n) for n in range(60)],
    )
    with consumer("--prefetch", "30", "--shutdown-timeout", timeout) as process:
        wait_until((tmp_path / "started").exists)
        wait_until(lambda: rabbit.depth("payments") == (29, 1))
        wait_until(lambda: [each.queues for each in Consumer.objects.all()] == [["payments"]])
        if timeout == "0":  # its row is written while the handler hangs
            wait_until(Consumer.objects.exclude(busy_since=None).exists)
        process.send(signal.SIGUSR1)
        process.wait_for("action=consumer_busy", "queue=payments")
        process.wait_for("tests/amqp/handlers.py")
        process.send(signal.SIGTERM if timeout == "0" else signal.SIGHUP)
        process.wait_for("action=consumer_stopping")
        (tmp_path / "go").touch()
        assert process.wait() == 0
    assert timeout == "0" or len(recorded_payments()) >= 30
    assert not Consumer.objects.exists()

    with consumer("--heartbeat-file", str(tmp_path / "alive")) as process:
        wait_until(lambda: len(recorded_payments()) == 60)
        (tmp_path / "alive").unlink()
        wait_until((tmp_path / "alive").exists)
        stop_consumer(process, rabbit)

    assert (recorded_payments(), Job.objects.count()) == (list(range(60)), 0)


@pytest.mark.only_on("postgres")
def test_messages_that_wait_behind_crashing_ones_keep_their_deliveries_and_their_order(rabbit):
    """Each crashing message is delivered three times, and the consumers crash four times in all."""
    rabbit.declare("payments", **QUORUM | {"x-delivery-limit": 2})
    crashing = {1, 3, 5}
    rabbit.put("payments", [payment_message(n, then="kill" if n in crashing else None) for n in range(30)])
    for _ in range(len(crashing) + 1):
        assert run_command("backwave_consume").code == -signal.SIGKILL

    with consumer() as process:
        rabbit.put("payments", [payment_message(30)])
        wait_until(lambda: 30 in recorded_payments())
        stop_consumer(process, rabbit)

    assert recorded_payments() == [number for number in range(31) if number not in crashing]
    assert [each.payload["args"][0]["id"] for each in Job.objects.order_by("pk")] == ["m1", "m3", "m5"]


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize(
    "arguments",
    [{}, QUORUM, {"x-single-active-consumer": True}, QUORUM | {"x-single-active-consumer": True}],
    ids=["classic", "quorum", "classic, single active", "quorum, single active"],
)
def test_widening_the_prefetch_keeps_the_order_and_repeats_no_message(rabbit, arguments):
    rabbit.declare("payments", **arguments)
    rabbit.put("payments", map(payment_message, range(60)))

    with consumer("--prefetch", "7") as process:
        wait_until(lambda: len(recorded_payments()) == 60)
        stop_consumer(process, rabbit)

    assert recorded_payments() == list(range(60))
    assert not process.lines_with("action=copy_left_out")
    # A redelivery leaves a second row. A single active consumer gives one message back with its channel.
    assert Received.objects.count() <= 60 + ("x-single-active-consumer" in arguments)


@pytest.mark.only_on("postgres")
def test_consumer_recovers_from_a_deleted_queue_and_a_lost_connection(rabbit):
    rabbit.declare("payments")
    with (
        Proxy(rabbit.port) as proxy,
        consumer("--declare", BACKWAVE_TEST_RABBITMQ_PORT=str(proxy.port)) as process,
    ):
        rabbit.clear()
        process.wait_for("action=consume_failed", "404")
        process.wait_for("action=queue_declared", "Bind it again")
        rabbit.put("payments", [payment_message(1)])
        wait_until(recorded_payments)

        proxy.cut()
        process.wait_for("action=broker_away")
        rabbit.put("payments", [payment_message(1), payment_message(2)]), proxy.restore()
        wait_until(lambda: recorded_payments() == [1, 2])
        stop_consumer(process, rabbit)


@pytest.mark.only_on("postgres", "mysql")
def test_consumer_keeps_its_messages_during_a_database_outage(rabbit):
    rabbit.declare("payments")
    rabbit.put("payments", map(payment_message, range(2)))
    settings = connection.settings_dict
    with Proxy(int(settings["PORT"])) as proxy:
        url = f"{chosen_database()}://{settings['USER']}:{settings['PASSWORD']}@127.0.0.1:{proxy.port}/x"
        with consumer(BACKWAVE_TEST_DATABASE_URL=url) as process:
            wait_until(lambda: recorded_payments() == [0, 1])
            proxy.cut()
            rabbit.put("payments", map(payment_message, range(2, 20)))
            wait_until(lambda: len(process.lines_with("action=consumer_waits")) > 3)
            assert rabbit.depth("payments") == (0, 1)
            proxy.restore()
            wait_until(lambda: len(recorded_payments()) == 20)
            stop_consumer(process, rabbit)

    assert (recorded_payments(), Job.objects.count()) == (list(range(20)), 0)


@pytest.mark.only_on("mysql")
def test_consumer_exits_when_unstorable_messages_fill_half_of_prefetch(rabbit):
    with connection.cursor() as cursor:
        cursor.execute("SELECT @@max_allowed_packet")
        too_large = b"\xff" * (cursor.fetchone()[0] * 4 // 5)  # as base64
    rabbit.declare("payments")
    rabbit.put("payments", [(too_large, {"message_id": "big-1"}), payment_message(1)])
    with command("backwave_consume", "--prefetch", "4") as process:
        wait_until(recorded_payments)
        rabbit.put("payments", [(too_large, {"message_id": "big-2"})])

        assert process.wait() == 1
        assert process.lines_with("half of --prefetch", "big-1", "big-2")
    wait_until(lambda: rabbit.depth("payments") == (2, 0))


@pytest.mark.only_on("postgres")
def test_a_message_that_pika_cannot_read_is_not_dropped(rabbit, monkeypatch):
    monkeypatch.setattr("pika.data._MAX_FIELD_NESTING_DEPTH", 99)
    headers = {}
    for _ in range(40):
        headers = {"a": headers}
    rabbit.declare("payments"), rabbit.put("payments", [(b"{}", {"headers": headers}), payment_message(1)])
    with consumer() as process:
        process.wait_for("action=message_left")
        wait_until(recorded_payments)
        process.send(signal.SIGTERM), process.wait()

    wait_until(lambda: rabbit.depth("payments") == (1, 0))


@pytest.mark.only_on("postgres")
def test_consumer_exits_with_an_error_for_a_missing_queue_or_unreachable_broker(rabbit):
    missing = run_command("backwave_consume")
    with Proxy(rabbit.port) as closed:
        pass
    away = run_command("backwave_consume", BACKWAVE_TEST_RABBITMQ_PORT=str(closed.port))

    assert (missing.code, away.code) == (1, 1)
    assert missing.lines_with("has no broker queue 'payments'", "--declare"), missing
    assert away.lines_with(f"RabbitMQ cannot be used: 127.0.0.1:{closed.port}", "Connection refused"), away


@pytest.mark.only_on("sqlite")
def test_example_shop_reserves_stock_and_books_a_payment_once(rabbit, tmp_path):
    with running_shop(tmp_path, SHOP_RABBITMQ_HOST="127.0.0.1", SHOP_RABBITMQ_PORT=str(rabbit.port)) as shop:
        wait_until(lambda: shop.said.count("action=consuming") == 2)
        shop.run(
            "from django.test import Client\n"
            "client = Client(SERVER_NAME='localhost')\n"
            "order = {'email': 'ada@example.com', 'item': 'lamp', 'quantity': 2, 'token': '1' * 32}\n"
            "client.post('/orders/', order | {'fail': 1}); client.post('/orders/', order)\n"
            "client.post('/orders/1/transfer/')"
        )
        wait_until(lambda: shop.count("django_backwave_job WHERE queue = 'messages' AND state = 3") == 3)
        wait_until(lambda: shop.count("shop_order WHERE reserved = 2 AND transferred > 0"))
        shop.press_ctrl_c()
        assert shop.wait() == 0

    assert shop.count("shop_order WHERE transferred = amount") == 1
    assert rabbit.depth("shop.payments") == (0, 0)


@pytest.mark.only_on("postgres")
def test_consumer_survives_chdir_and_leaked_loops_and_exits_above_max_memory(rabbit, tmp_path):
    rabbit.declare("payments")
    alive, then = tmp_path / "alive", {3: "wander", 5: "leave a loop", 9: "leave a loop"}
    with consumer("--heartbeat-file", os.path.relpath(alive), "--max-memory", "300") as process:
        rabbit.put("payments", [payment_message(number, then=then.get(number)) for number in range(20)])
        wait_until(lambda: recorded_payments() == list(range(20)))
        alive.unlink(), wait_until(alive.exists)
        rabbit.put("payments", [payment_message(20, then="grow")])

        assert process.wait() == 0
    assert (
        len(process.lines_with("action=loop_left_running", "name=django_backwave.amqp.receive:payments")) == 2
    )
    assert (len(recorded_payments()), len(process.lines_with("action=memory_reached"))) == (21, 1)
    wait_until(lambda: rabbit.depth("payments") == (0, 0))


@pytest.mark.only_on("postgres")
def test_stuck_handler_stops_the_consumer_once_and_its_message_becomes_a_job(rabbit, tmp_path):
    (
        rabbit.declare("payments"),
        rabbit.put("payments", [payment_message(1, hold=str(tmp_path)), payment_message(2)]),
    )
    stuck = run_command("backwave_consume", BACKWAVE_TEST_TIMEOUT="1")
    assert (stuck.code, len(stuck.lines_with("action=message_overdue", "message=m1"))) == (1, 1), stuck

    with consumer() as process:
        wait_until(recorded_payments)
        stop_consumer(process, rabbit)
    assert (recorded_payments(), [each.timeout_seconds for each in Job.objects.all()]) == ([2], [1])


@pytest.mark.only_on("postgres")
def test_the_consumer_refuses_a_stream_and_the_doctor_reports_it(rabbit, payments):
    rabbit.declare("payments", **{"x-queue-type": "stream"})

    refused = run_command("backwave_consume")

    assert refused.code == 1
    assert refused.lines_with("'payments' can't be consumed", "messages are lost", "Bind a quorum queue")
    assert "payments: a stream gives a consumer only" in broker_check_text(rabbit)


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_probing_the_queue_type_causes_no_redelivery(rabbit, payments, kind):
    rabbit.declare("payments", **{"x-queue-type": kind}), rabbit.put("payments", [payment_message(1)])
    assert "stream" not in broker_check_text(rabbit)
    with consumer() as process:
        wait_until(recorded_payments)
    assert (process.lines_with("stream"), Received.objects.count()) == ([], 1), (
        "a redelivery leaves a second row"
    )


@pytest.mark.only_on("postgres")
def test_reload_restarts_the_consumer_after_a_code_change(rabbit, tmp_path):
    rabbit.declare("payments"), (module := tmp_path / "edited.py").touch()
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    with consumer(
        "--reload", BACKWAVE_TEST_DEBUG="yes", BACKWAVE_TEST_MODULES="edited", PYTHONPATH=path
    ) as process:
        module.write_text("def broken(")
        wait_until(lambda: touch_until_reloaded(process, module), what=process)
        process.wait_for("SyntaxError")
        module.write_text("")
        wait_until(
            lambda: len(process.lines_with("changed, reloading")) > 1 or os.utime(module), what=process
        )
        wait_until(lambda: len(process.lines_with("action=consuming")) > 1, what=process)
        rabbit.put("payments", [payment_message(1)]), wait_until(recorded_payments)
        assert process.lines_with("action=consumer_stopped stuck=0")
    wait_until(
        lambda: rabbit.depth("payments") == (0, 0), what="the end of the consumer, after its reloader's"
    )


@pytest.mark.only_on("sqlite")
def test_consumer_with_reload_waits_for_migrations(rabbit, tmp_path):
    empty = {"BACKWAVE_TEST_DEBUG": "yes", "BACKWAVE_TEST_DATABASE_NAME": str(tmp_path / "new.sqlite3")}
    with command("backwave_consume", "--reload", **empty) as process:
        process.wait_for("Waiting for the database.")
        process.send(signal.SIGTERM)
        assert process.wait() == 0


def broker_check_text(rabbit):
    with override_settings(BACKWAVE={"RABBITMQ": rabbit.setting}):
        return " ".join(each.text for each in _check_broker())


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("options", [{}, {"pool": True}], ids=["plain", "pooled"])
def test_consumer_sets_tcp_keepalives_on_its_database_connection(rabbit, options):
    rabbit.declare("payments", **QUORUM)
    rabbit.put("payments", [payment_message(0, show="tcp_keepalives_idle")])
    with consumer(BACKWAVE_TEST_OPTIONS=json.dumps(options)):
        shown = wait_until(Entry.objects.filter(key="tcp_keepalives_idle").first)

    assert shown.value == "5"


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize(
    "options",
    [{}, {"options": "-c lock_timeout=100"}],
    ids=["waits", "retries"],
)
def test_consumer_blocked_by_another_logs_one_warning_and_both_finish(rabbit, tmp_path, options):
    rabbit.declare("payments", **QUORUM)
    rabbit.put("payments", [payment_message(0, hold=str(tmp_path))])
    with consumer("--prefetch", "1", BACKWAVE_TEST_BLOCKED_AFTER="6") as slow:
        wait_until((tmp_path / "started").exists)
        with consumer(BACKWAVE_TEST_BLOCKED_AFTER="6", BACKWAVE_TEST_OPTIONS=json.dumps(options)) as blocked:
            rabbit.put("payments", [payment_message(0, hold=str(tmp_path)), payment_message(1)])
            blocked.wait_for("WARNING", "action=consumer_blocked", "queue=payments")
            row = Consumer.objects.filter(name__contains=f":{blocked.pid}:")
            wait_until(row.exclude(busy_since=None).exists)
            (tmp_path / "go").touch()
            wait_until(lambda: sorted(recorded_payments()) == [0, 1])

    assert len(blocked.lines_with("action=consumer_blocked")) == 1
    assert not slow.lines_with("action=consumer_blocked")
    assert not Job.objects.exists()
