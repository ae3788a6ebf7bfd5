"""PostgreSQL's own SQL and the ORM's engine leave equal rows for the same outcome."""

from functools import partial

import pytest
from django.db import transaction

from django_backwave.core.outcome import Cancelled, Failed, Released, Snoozed, Succeeded, Unroutable
from django_backwave.models import Attempt, Job
from django_backwave.store import engines
from django_backwave.store.settle.settle import complete_atomic_job
from tests.support.factories import ERROR, FAILED, NOW, WORKER, claimed_job, make_report, settle_reports

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres")]

SUCCESS = Succeeded('{"sent":1}')
OTHER_OUTCOMES = [
    FAILED,
    Failed(ERROR, final=True),
    Cancelled(),
    Released(),
    Snoozed(5),
    Unroutable("unknown"),
]

complete_atomically = transaction.atomic(
    partial(complete_atomic_job, worker=WORKER, using="default", now=NOW)
)


def rows_after(write, outcome):
    Job.objects.all().delete()
    job = claimed_job(queue="mail")
    Job.objects.update(first_due_at=NOW, unroutable_since=NOW, cause="no handler here")
    write(make_report(job, outcome, progress='{"done":1}'))
    attempt = Attempt.objects.values().get(job_id=job.job_id)
    return Job.objects.values().get() | {"id": None}, attempt | {"id": None, "job_id": None}


@pytest.mark.parametrize(
    ("write", "outcome"),
    [(complete_atomically, SUCCESS), *((settle_reports, each) for each in [SUCCESS, *OTHER_OUTCOMES])],
)
def test_both_engines_leave_equal_rows(write, outcome, monkeypatch):
    with_own_sql = rows_after(write, outcome)
    monkeypatch.setattr(engines, "postgres", engines.portable)

    assert rows_after(write, outcome) == with_own_sql
