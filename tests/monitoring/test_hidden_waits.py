"""Neither backdated jobs nor a crowd of healthy ones hide a real wait from the bounded reads."""

import pytest

from django_backwave import operations
from django_backwave.core.latches import BLOCKING, BY_HAND, ORDER
from django_backwave.core.states import WAITING
from django_backwave.models import Latch
from django_backwave.monitoring import findings
from django_backwave.monitoring.reads.metrics import Metrics, ReadBounds
from django_backwave.monitoring.reads.waits import backdated, waiting_sample
from tests.support.factories import NOW, now_plus, ready_job

pytestmark = pytest.mark.django_db

YESTERDAY = now_plus(-19 * 3600)
PLACES = [pytest.param({}, id="ready"), pytest.param({"state": WAITING, "lane": "mail/"}, id="lane")]


@pytest.fixture(autouse=True)
def small_samples(monkeypatch):
    monkeypatch.setattr(backdated, "MAX_ROWS", 3)
    monkeypatch.setattr(backdated, "MIN_ROWS_PER_RANGE", 3)
    monkeypatch.setattr(waiting_sample, "MIN_PAGE_SIZE", 3)


def read(function):
    metrics = Metrics("default", ReadBounds(children=3), now=NOW)
    return metrics.read(lambda: function(metrics))


def late_jobs(metrics):
    return [(each.value, each.example()) for each in findings.find_late_jobs(metrics) if not each.excused]


@pytest.mark.parametrize("place", [*PLACES, pytest.param({"first_due_at": YESTERDAY}, id="handed back")])
def test_a_backdated_job_has_waited_since_its_enqueue(place):
    job = ready_job(now=now_plus(-30), run_after=YESTERDAY, **place)

    assert read(late_jobs) == [(30, job.pk)]


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("count", [1, 10])
@pytest.mark.parametrize("with_pause", [False, True])
def test_backdated_jobs_at_the_front_hide_no_real_wait(place, count, with_pause):
    late = ready_job(now=now_plus(-7200), **place)
    for _ in range(count):
        ready_job(now=now_plus(-30), run_after=YESTERDAY, **place)
        ready_job(now=now_plus(-10), **place)
    if with_pause:
        ready_job(now=now_plus(-9000), name="shop.paused", **place)
        operations.pause(name="shop.paused")

    assert read(late_jobs) == [(7200, late.pk)]


@pytest.mark.parametrize("place", PLACES)
def test_many_backdated_jobs_hide_no_long_backlog(place):
    for minutes in range(1, 41):
        ready_job(now=now_plus(-60 * minutes), **place)
    for _ in range(4):
        ready_job(now=now_plus(-30), run_after=YESTERDAY, **place)

    [(seconds, _)] = read(late_jobs)

    assert 20 * 60 <= seconds <= 40 * 60


@pytest.mark.parametrize("place", PLACES)
def test_a_wait_behind_backdated_jobs_is_found_without_time_zone_support(place, settings):
    settings.USE_TZ, settings.TIME_ZONE = False, "Asia/Tokyo"
    late = ready_job(now=now_plus(-7200), **place)
    for _ in range(4):
        ready_job(now=now_plus(-30), run_after=YESTERDAY, **place)

    assert read(late_jobs) == [(7200, late.pk)]


def test_an_enqueue_time_from_a_wrong_clock_hides_no_wait():
    job = ready_job(now=now_plus(10**6), run_after=now_plus(-7200))

    assert read(late_jobs) == [(7200, job.pk)]


def child_of_new_parent(**options):
    parent, child = ready_job(latching=BLOCKING), ready_job(state=WAITING, **options)
    return Latch.objects.create(parent_id=parent.pk, child_id=child.pk, if_failed="wait")


@pytest.mark.parametrize(
    "crowd", [{"queue": "a"}, {"queue": "z"}, {"priority": 5}, {"priority": -5}], ids=str
)
def test_healthy_children_hide_neither_a_stranded_child_nor_a_wait_for_a_key(crowd):
    for _ in range(8):
        child_of_new_parent(**crowd)
    stranded, latch = ready_job(state=WAITING), child_of_new_parent(key="report")
    Latch.objects.create(
        parent_id=latch.parent_id, child_id=latch.child_id, ended_as=BY_HAND, if_failed=ORDER
    )

    assert read(lambda metrics: metrics.stuck_child_jobs.stranded) == [stranded.pk]
    assert [wait.job_id for wait in read(lambda metrics: metrics.key_waits)] == [latch.child_id]
