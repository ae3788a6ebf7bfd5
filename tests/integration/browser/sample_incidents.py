"""Made-up trouble for the example shop. These run in its shell."""

from datetime import timedelta

from django.db import transaction
from django.utils import timezone
from harness import sample_data
from harness.jobs import QUEUE_WITHOUT_WORKER, print_label
from shop import jobs

from django_backwave import operations, schedules
from django_backwave.core.outcome import ErrorInfo, Failed
from django_backwave.models import Job, Outgoing
from tests.monitoring.why.support import register_live_worker
from tests.support.factories import claimed_job, make_report, ready_job, settle_reports


@transaction.atomic
def give_up(name, error, count, queue="retired"):
    """Dead-letter jobs. The shop's worker sees nothing before the commit."""
    failed = Failed(ErrorInfo(class_path=f"shop.{error}", message="", traceback=""), final=True)
    settle_reports(
        *(make_report(claimed_job(name=name, queue=queue, now=None), failed) for _ in range(count)), now=None
    )


def add_rows_for_each_page():
    """Jobs that are dead, running and due, a schedule and a sequence. The worker leaves them alone."""
    give_up("shop.themed", "Rare", 1, QUEUE_WITHOUT_WORKER)
    give_up("shop.themed", "Common", 4, QUEUE_WITHOUT_WORKER)
    running = claimed_job(name="shop.themed", queue=QUEUE_WITHOUT_WORKER, lease=3600, now=None)
    progress = {"done": 1, "total": 100, "message": "", "at": timezone.now().isoformat()}
    Job.objects.filter(pk=running.job_id).update(started_at=timezone.now(), progress=progress)
    ready_job(name="shop.themed", queue=QUEUE_WITHOUT_WORKER, now=timezone.now())
    held = jobs.take_once.using(queue_name=QUEUE_WITHOUT_WORKER, after=running.job_id).enqueue(1)
    Job.objects.filter(pk=held.id).update(name="shop.themed")
    schedules.put("themed-report", jobs.take_once, "0 7 29 feb *", args=[1])
    Outgoing.objects.create(sequence="themed", message={}, created_at=timezone.now())


def clear_each_page():
    Job.objects.filter(name="shop.themed").delete()
    schedules.remove("themed-report")
    Outgoing.objects.filter(sequence="themed").delete()


def add_busy_week():
    """A week of work, at whose end the gateway is in trouble."""
    now = timezone.now()
    sample_data.add_history(days=7)
    give_up(jobs.send_receipt.job_name, "GatewayTimeout", 18, "receipts")
    with transaction.atomic():
        for order, paid in enumerate(Job.objects.filter(queue="receipts")[:6]):
            jobs.pack_parcel.using(after=paid.pk).enqueue(order)
        for order, steps in enumerate((120, 200, 400)):
            jobs.pack_parcel.enqueue(order, steps)
        for order in range(240):
            jobs.take_once.using(run_after=now + timedelta(minutes=5 + order)).enqueue(order)
        register_live_worker(
            "web2:977:5e1f03aa", queues=["labels"], concurrency=4, now=now - timedelta(seconds=40)
        )
        claimed_job(
            name=print_label.job_name, queue="labels", worker="web2:977:5e1f03aa", lease=600, now=None
        )
    operations.pause(queue="reports")


LONG_NAME = (
    "shop.accounting.integrations.payment_providers.reconcile_outstanding_invoices_of_all_subsidiaries"
)
LONG_QUEUE = "accounting_reconciliation_high_priority_european_subsidiaries"
LONG_WORKER = "workeraccountingreconciliation7d9f8b6c5dx2k4p.eucentral1.compute.internal:4211:9c41d7b2"
LONG_WORD = "OutstandingInvoiceReconciliationProviderUnavailable"


@transaction.atomic
def add_long_names():
    """Fill each page with names that have no place to wrap. The worker leaves these jobs alone."""
    actor, now = "maximiliane.musterfrau.schmidt@accounting.subsidiary.example.com (id 4711)", timezone.now()
    long = {"name": LONG_NAME, "queue": LONG_QUEUE}
    give_up(LONG_NAME, LONG_WORD, 12, LONG_QUEUE)
    operations.discard([Job.objects.filter(name=LONG_NAME).first().pk], note=LONG_WORD * 3, actor=actor)
    register_live_worker(LONG_WORKER, queues=[LONG_QUEUE], names=[LONG_NAME], concurrency=200, now=None)
    running = claimed_job(**long, worker=LONG_WORKER, lease=3600, now=None)
    progress = {"done": 1234567, "total": 7654321, "message": LONG_WORD * 2, "at": now.isoformat()}
    Job.objects.filter(pk=running.job_id).update(started_at=now - timedelta(days=3), progress=progress)
    label = jobs.count_pieces_sold.using(queue_name=QUEUE_WITHOUT_WORKER)
    label.using(after=running.job_id).enqueue(LONG_WORD * 2)
    label.using(key=LONG_WORD * 2, tags=[LONG_WORD[:50]]).enqueue(LONG_WORD)
    for _ in range(2):
        label.using(sequence=LONG_WORD).enqueue(LONG_WORD)
    for _ in range(55):
        ready_job(**long, now=now - timedelta(days=3))
    operations.pause(queue=LONG_QUEUE, actor=actor)
    operations.pause(name=LONG_NAME, actor=actor)
    schedules.put(LONG_QUEUE, jobs.take_once, "0 7 29 feb *", args=[1], actor=actor)
    operations.set_limit("gateway", at_once=5, actor=actor)
    Outgoing.objects.create(sequence=LONG_WORD, message={"routing_key": LONG_NAME}, created_at=now)
