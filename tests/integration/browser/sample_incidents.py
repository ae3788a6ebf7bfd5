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
