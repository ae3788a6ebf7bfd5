"""A worker's row, and short ways to ask."""

from django_backwave.monitoring.reads.why import explain_job
from django_backwave.store.running.heartbeat import register_worker
from tests.support.factories import NOW, WORKER

JOB_NAME = "shop.send_receipt"


def register_live_worker(worker=WORKER, **changes):
    values = {"queues": None, "names": [JOB_NAME], "concurrency": 2, "using": "default", "now": NOW}
    register_worker(name=worker, host="host", pid=1, started_at=NOW, version="", **values | changes)


def why_reasons(job, now=NOW):
    return explain_job(
        getattr(job, "job_id", None) or getattr(job, "id", job), using="default", now=now
    ).reasons


def reason_codes(job, now=NOW):
    return [each.code for each in why_reasons(job, now)]


def reason_texts(job, now=NOW):
    return [each.text for each in why_reasons(job, now)]
