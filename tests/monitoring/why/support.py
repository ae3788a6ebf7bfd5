"""A worker's row, and short ways to ask."""

from django_backwave.monitoring.reads.why import explain_job
from django_backwave.store.running.heartbeat import register_worker
from tests.support.factories import NOW, WORKER

NAME = "shop.send_receipt"


def serve(worker=WORKER, **changes):
    values = {"queues": None, "names": [NAME], "concurrency": 2, "using": "default", "now": NOW}
    register_worker(name=worker, host="host", pid=1, started_at=NOW, version="", **values | changes)


def reasons(job, now=NOW):
    return explain_job(
        getattr(job, "job_id", None) or getattr(job, "id", job), using="default", now=now
    ).reasons


def codes(job, now=NOW):
    return [each.code for each in reasons(job, now)]


def texts(job, now=NOW):
    return [each.text for each in reasons(job, now)]
