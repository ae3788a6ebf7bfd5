"""Jobs that workers keep handing back: where they are found, and what is said of them."""

import pytest
from django.test import Client

from django_backwave.core.states import RUNNING, WAITING
from django_backwave.models import Job
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.monitoring.reads.waits import unroutable
from tests.monitoring.support import BEARER, OVERVIEW_URL, overview_lines, scrape_metrics
from tests.monitoring.why.support import JOB_NAME, reason_codes, register_live_worker
from tests.support.factories import now_plus, ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


def job(due_in, since=None, **columns):
    pk = ready_job(now=now_plus(-86400)).pk
    columns = {"queue": "default", "name": JOB_NAME, "unroutable_since": since and now_plus(-since)} | columns
    Job.objects.filter(pk=pk).update(due_at=now_plus(due_in), **columns)
    return pk


def found():
    return [each[:4] for each in Metrics("default").oldest_released_jobs]


def test_oldest_unroutable_job_is_found_for_each_queue_and_name(monkeypatch):
    monkeypatch.setattr(unroutable, "MAX_RANGES_PER_STATEMENT", 3)
    job(5, 100), job(6, 200, priority=7), job(7), job(86400, 900), job(86400, 900, state=WAITING, lane="a/")
    oldest, named, queued = job(60, 400), job(-5, 300, name="other"), job(5, 10, queue="mail")

    assert found() == [
        ("default", JOB_NAME, 400, oldest),
        ("default", "other", 300, named),
        ("mail", JOB_NAME, 10, queued),
    ]


@pytest.mark.parametrize("where", [{}, {"state": WAITING, "lane": "a/"}], ids=["ready", "in a lane"])
@pytest.mark.parametrize("due_in", [-1, 30])
def test_unroutable_job_is_found_between_earlier_and_later_backlogs(monkeypatch, where, due_in):
    monkeypatch.setattr(unroutable, "MAX_ROWS_PER_RANGE", 2)
    monkeypatch.setattr(unroutable, "PAGE_SIZE", 2)
    for other in (-50, 50, 9999) * 3:
        job(other, **where)
    pk = job(due_in, 100, **where)
    in_next_lane = job(30, 90, state=WAITING, lane="b/", name="other")

    assert found() == [("default", JOB_NAME, 100, pk), ("default", "other", 90, in_next_lane)]


@pytest.mark.parametrize(
    "where",
    [{"state": WAITING}, {"state": RUNNING, "worker": "w", "lease_expires_at": now_plus(60)}],
    ids=["in its lane", "claimed at last"],
)
@pytest.mark.parametrize(("due_in", "counts"), [(-29, True), (-30, False)])
def test_a_job_that_waits_for_its_limit_is_no_longer_unroutable(where, due_in, counts):
    pk = job(due_in, 100, lane="a/", **where)
    register_live_worker("w")

    assert bool(found()) is counts
    assert ("no-route" in reason_codes(Job.objects.get(pk=pk))) is counts


def test_many_queues_take_one_statement(django_assert_num_queries):
    for number in range(30):
        job(5, 100, queue=f"queue{number}")
    figures = Metrics("default")
    assert (len(figures.ready_queues), figures.queues_with_lanes) == (30, set())

    with django_assert_num_queries(1):
        assert len(figures.oldest_released_jobs) == 30


def test_the_alarm_names_the_job_and_not_its_cause(superuser):
    pk = job(30, 121, cause="s3cret")
    register_live_worker()
    health = Client().get("/backwave/health?max_due_age=119", headers=BEARER).text
    page = superuser.get(OVERVIEW_URL).text

    assert f"keep handing back the job {pk} of {JOB_NAME}, due for 2 min" in health
    assert Client().get("/backwave/health?max_due_age=121", headers=BEARER).status_code == 200
    assert f"/job/{pk}/change/" in page
    assert "s3cret" not in health + page
    assert scrape_metrics()["queue_unserved default default"] == 1


def test_unknown_name_is_reported_once_and_hides_no_other_unroutable_job(superuser):
    job(30, 121, name="unknown")
    register_live_worker()
    assert overview_lines(superuser) == ["unserved name-unknown"]

    job(30, 121)
    assert overview_lines(superuser) == ["unserved name-unknown", "unserved no-route"]
