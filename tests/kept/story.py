"""Fills every table as an installation in use would, with work that is done and work that waits.

Released code runs this to write a kept database, and today's code runs it for the garbage fuzz. Each job's
first argument is a label, by which tests find it.
"""

from base64 import urlsafe_b64encode
from contextlib import suppress
from datetime import date, datetime, timedelta
from decimal import Decimal
from unittest import mock
from uuid import UUID

from django.conf import settings
from django.contrib.auth.models import Group, User
from django.db import transaction
from django.test import override_settings

import django_backwave
from django_backwave import operations, testing
from django_backwave.base import tenants
from django_backwave.core.outcome import DIED_OF_SIGNAL_MESSAGE, Succeeded
from django_backwave.core.protocol import Report
from django_backwave.store.common import permits
from django_backwave.store.common.settlements import build_settlement
from django_backwave.store.maintenance.expire import expire_dead_worker
from django_backwave.store.operate import cancel_requests
from django_backwave.store.running import heartbeat
from django_backwave.testing import inline_worker, run_jobs
from tests.app.models import Voucher
from tests.kept import handlers
from tests.kept.handlers import refuse, step

WORKER = "shop-1:7:a"
HOUR = timedelta(hours=1)

#: The kept secrets are encrypted with this key, so it must never change.
ENCRYPTION_KEY = urlsafe_b64encode(b"k" * 32).decode()


def write_rows(clock):
    """Write the rows, under an open virtual clock."""
    with mock.patch.object(inline_worker, "new_name", return_value=WORKER):
        handlers.reset.enqueue("secret", 7)
        run_jobs()
        _schedules(clock)
        _jobs(clock)
        _steps()
        _limits()
        _children(clock)
        _messages()
        _tally(clock)
        _log_and_alert(clock)
        _newer_keys()
        _newer_steps()
        _sequences(clock)
        _fail_in_the_middle_of_a_loop()
        _enqueue_a_secret(clock)
        _delete_a_job_with_a_key()
        _store_an_escaped_output()
        _wait_for_parts()
        _store_a_tenants_job_and_schedule(clock)
        _fail_in_the_middle_of_a_key_list()
        _record_values_without_declared_types()
        _detach_a_parent(clock)
        _cancel_a_parent_and_then_its_child(clock)
        _a_supervisor_sees_a_worker_die()
        _request_a_running_jobs_cancel()
        _a_worker_dies_after_a_strict_commit(clock)
        _a_worker_dies(clock, {"schedules": ["code:kept-hourly"]})
        _a_deletion_and_a_replacement()


def declare_schedule():
    """Declare the story's schedule, as the application's code does at each start."""
    from django_backwave.features.schedules import declared as declarations

    origin = declarations.DeclarationOrigin(__name__, object(), at_startup=True)
    with mock.patch.object(declarations, "_find_origin", return_value=origin):
        django_backwave.schedule(step, "0 * * * *", name="kept-hourly", args=["hourly"])


def make_payers():
    """Make rows of two models with one primary key. A kept database lacks their tables."""
    return User.objects.create(pk=7007, username="payer"), Group.objects.create(pk=7007, name="payers")


def make_teams(count):
    """Make the rows that the story's loop visits."""
    for number in range(1, count + 1):
        Group.objects.create(pk=8000 + number, name=f"team {number}")


def make_vouchers(*numbers):
    """Make the rows that the story's loop over UUIDs visits."""
    for number in numbers:
        Voucher.objects.create(pk=UUID(int=number), note=f"voucher {number}")


def use_encryption_key():
    """Return a context manager in which the story's secret can be encrypted and decrypted."""
    others = getattr(settings, "BACKWAVE", {})
    return override_settings(BACKWAVE={**others, "ENCRYPTION_KEYS": [ENCRYPTION_KEY]})


def use_tenants():
    """Return a context manager in which the story's tenant can be activated."""
    others = getattr(settings, "BACKWAVE", {})
    path = "tests.integration.tenants.classes.InContextVariable"
    return override_settings(BACKWAVE={**others, "TENANTS": path})


def _jobs(clock):
    step.using(key="receipt:7", tags=["vip", ("customer", "7")]).enqueue("done")
    step.enqueue("failed once", fail=1)
    refuse.enqueue("dead")
    run_jobs(raise_errors=False)
    step.using(run_after=clock.now + HOUR / 2, key="receipt:8", priority=5).enqueue("later")
    operations.cancel([step.enqueue("cancelled").id], actor="7 anna")
    operations.pause(queue="held", actor="7 anna")
    step.using(queue_name="held").prepare("paused").enqueue()
    step.using(queue_name="held", expires=60).enqueue("too late")


def _log_and_alert(clock):
    models = django_backwave.models
    dead = models.Job.objects.filter(name=refuse.job_name).first()
    text = "2026-03-01T12:00:00.000Z WARNING shop: no use\n"
    models.Log.objects.create(id=dead.pk, job=dead, attempt=1, start_number=1, text=text)
    models.Alert.objects.create(pk=1, looked_at=clock.now)


def _steps():
    waiting = [handlers.process.enqueue(label) for label in ("waits", "has its event")]
    run_jobs()
    django_backwave.send_event(waiting[0], "paid", "too early")
    django_backwave.send_event(waiting[1], "approved", {"by": "anna"})


def _newer_keys():
    handlers.invoice.enqueue("replaced", 1, works=False)
    by_hand = handlers.invoice.enqueue("done by hand", 2, works=False)
    for label, payer in zip(("user's bill", "group's bill"), make_payers(), strict=True):
        handlers.bill.enqueue(label, payer)
    run_jobs(queue="billing", raise_errors=False)
    handlers.invoice.enqueue("replacement", 1)
    run_jobs(queue="billing")
    operations.discard([by_hand.id], note="sent by post", done=True, actor="anna (id 7)")


def _newer_steps():
    """Leave one job in a wait for two events, and one past it. Both have a typed result."""
    handlers.quote.enqueue("open quote")
    django_backwave.send_event(handlers.quote.enqueue("refused quote"), "no", "anna")
    run_jobs(queue="billing")


def _a_deletion_and_a_replacement():
    """Leave only the traces of a job with `keep`, and a replacement that waits for the sweep."""
    from django_backwave.store.maintenance import keep_option

    keep_option.prune({handlers.reset.job_name: 0}, keep_done=None, using="default")
    handlers.index.enqueue("outdated", 1, works=False)
    run_jobs(queue="search", raise_errors=False)
    handlers.index.enqueue("newest", 1)


def _sequences(clock):
    for name in ("customer:7", "customer:8"):
        in_order = step.using(sequence=name, queue_name="webhooks")
        in_order.using(run_after=clock.now + HOUR / 2).enqueue(f"first of {name}")
        in_order.enqueue(f"second of {name}")
    blocked = {"sequence": "customer:9", "queue_name": "webhooks"}
    step.using(**blocked).enqueue("before a dead head")
    refuse.using(**blocked).enqueue("dead head")
    operations.cancel([step.using(**blocked).enqueue("left its sequence").id])
    step.using(**blocked).enqueue("behind a dead head")
    run_jobs(queue="webhooks", raise_errors=False)


def _fail_in_the_middle_of_a_loop():
    make_teams(4)
    Group.objects.filter(name="team 3").update(name="team without an address")
    handlers.greet_teams.enqueue("failed loop")
    run_jobs(queue="loops", raise_errors=False)


def _enqueue_a_secret(clock):
    with use_encryption_key():
        later = handlers.log_in.using(run_after=clock.now + HOUR / 2)
        later.enqueue("encrypted", django_backwave.Secret("tok_7"))


def _delete_a_job_with_a_key():
    welcome = step.using(queue_name="accounts", key="welcome:anna").enqueue("deleted")
    run_jobs(queue="accounts")
    operations.delete([welcome.id], actor="7 anna")


def _store_an_escaped_output():
    handlers.scrape.enqueue("escaped output")
    run_jobs(queue="pages")


def _wait_for_parts():
    handlers.gather.enqueue("waits for parts")
    run_jobs(queue="pages")


def _store_a_tenants_job_and_schedule(clock):
    from django_backwave import schedules

    with use_tenants(), tenants.activated("acme"):
        later = handlers.report_tenant.using(run_after=clock.now + HOUR / 2, key="receipt:7")
        later.enqueue("tenant's job")
        schedules.put(
            "kept-delivery",
            handlers.report_tenant,
            timedelta(weeks=2),
            tz="Europe/Berlin",
            start=datetime.fromisoformat("2026-03-16 09:00"),
            end=date(2026, 3, 30),
            args=["delivery"],
        )


def _fail_in_the_middle_of_a_key_list():
    make_vouchers(10, 20, 30, 40, 50)
    Voucher.objects.filter(note="voucher 40").update(note="forged voucher")
    handlers.redeem_vouchers.enqueue("failed list")
    run_jobs(queue="vouchers", raise_errors=False)


def _record_values_without_declared_types():
    waiting = handlers.publish_prices.enqueue("exact values")
    run_jobs(queue="prices")
    django_backwave.send_event(waiting, "published", Decimal("0.10"))


def _detach_a_parent(clock):
    later = step.using(run_after=clock.now + HOUR / 2)
    erased, remaining = later.enqueue("erased part"), later.enqueue("remaining part")
    step.using(after=[erased, remaining]).enqueue("report without a part")
    operations.delete([erased.id], cancel=True, detach=True, actor="7 anna")


def _cancel_a_parent_and_then_its_child(clock):
    orders = step.using(queue_name="orders")
    parent = orders.using(run_after=clock.now + HOUR / 2).enqueue("cancelled parent")
    child = orders.using(after=parent, if_failed="cancel").enqueue("twice cancelled child")
    operations.cancel([parent.id], actor="7 anna")
    run_jobs(queue="orders")
    operations.cancel([child.id], actor="8 ben")


def _a_supervisor_sees_a_worker_die():
    step.using(queue_name="videos").enqueue("crashed")
    _run_until_the_worker_dies("videos", attempt=SystemExit)
    death = f"{DIED_OF_SIGNAL_MESSAGE}SIGSEGV"
    expire_dead_worker(WORKER, ordered=False, death=death, jitter=lambda: 0.5, using="default")


def _request_a_running_jobs_cancel():
    """Leave a cancel that strict atomic work has committed, and that no sweep has carried out."""
    running = step.using(queue_name="exports").enqueue("asked to stop")
    _run_until_the_worker_dies("exports", attempt=SystemExit)
    cancel_requests.insert_for_running_jobs([UUID(running.id)], None, using="default", now=None)


def _a_worker_dies_after_a_strict_commit(clock):
    """Leave a job running whose success is only in its permit."""

    def commit_and_die(claimed):
        with transaction.atomic():
            permit_id, granted_at = permits.grant(claimed.key, worker=WORKER, using="default")
        permit = permits.Permit(permit_id, claimed.key, granted_at, lambda: clock.now + HOUR)
        report = Report(
            claimed, Succeeded('"from the permit"'), jitter=0, started_after=0, tags=(("", "paid"),)
        )
        assert permits.use_for_success(permit, build_settlement(report, unroutable_grace=0), using="default")
        raise SystemExit

    step.using(queue_name="deposits").enqueue("committed")
    _run_until_the_worker_dies("deposits", attempt=commit_and_die)


def _run_until_the_worker_dies(queue, *, attempt):
    """Claim a job, and replace its attempt with something that raises SystemExit."""
    with mock.patch.object(inline_worker._InlineWorker, "attempt", side_effect=attempt), suppress(SystemExit):
        run_jobs(queue=queue)


def _schedules(clock):
    from django_backwave import schedules

    declare_schedule()
    schedules.put("kept-report", step, "10 * * * *", tz="Europe/Berlin", args=["report"], actor="7 anna")
    schedules.put(
        "kept-daily", handlers.report, "0 0 * * *", tz="UTC", args=["daily"], occurrence="day as date"
    )
    schedules.put("kept-paused", step, HOUR, args=["never"])
    schedules.pause("kept-paused", actor="7 anna")
    testing.run_schedules("kept-hourly", "kept-report", until=clock.now + HOUR, run=True)


def _limits():
    for tenant in (1, 2):
        handlers.call.enqueue(f"first of {tenant}", tenant)
        handlers.call.enqueue(f"second of {tenant}", tenant)
    operations.set_limit("kept-crm", each="tenant:2", at_once=2, actor="7 anna")
    run_jobs(until=timedelta(seconds=0.5))  # only with `until` does the rate hold jobs back


def _children(clock):
    dead = refuse.enqueue("dead parent")
    step.using(after=dead).enqueue("held child")
    run_jobs(limit=1, until=timedelta(seconds=0.1), raise_errors=False)
    later = clock.now + HOUR / 2
    parent = step.using(run_after=later).enqueue("parent")
    doomed = handlers.refuse_loudly.using(run_after=later).enqueue("doomed parent")
    child = handlers.call.using(after=parent).enqueue("child", 1)
    step.using(after=[child, doomed], if_failed="run_anyway").enqueue("clean-up")
    step.using(after=doomed, if_failed="cancel").enqueue("doomed child")


def _messages():
    from django_backwave.amqp import publish

    publish("shop", "order.paid", {"order": 7})
    for number in (1, 2):
        publish("shop", "stock.changed", {"number": number}, sequence="article:7")
    with transaction.atomic():
        django_backwave.first_time("bank", "payment-7")
    heartbeat.register_consumer("shop-1:8:c", queues=["bank"], busy_for=1, unacked=0, using="default")


def _tally(clock):
    from django_backwave.core.tally import TallyKey, minute_of
    from django_backwave.store import tally

    for ago, outcome, error in ((1, "succeeded", ""), (0, "failed", "OSError")):
        kind = TallyKey(minute_of(clock.now) - ago, step.job_name, "default", outcome, error, 5)
        tally.add_counts({kind: [3, 0.06, 1.5]}, using="default")
    tally.roll_up(using="default")


def _a_worker_dies(clock, declared):
    """Leave a job running and a worker's row, as a worker does that is killed."""
    step.using(queue_name="mail").enqueue("running")
    _run_until_the_worker_dies("mail", attempt=SystemExit)
    heartbeat.register_worker(
        name=WORKER,
        host="shop-1",
        pid=7,
        started_at=clock.now,
        queues=None,
        names=[step.job_name],
        concurrency=4,
        lease=60.0,
        process_scope="scope of shop-1",
        version=django_backwave.__version__,
        using="default",
        **declared,
    )
