"""A key function or a hook that hangs makes its own schedule fail, and no other."""

import sys
import threading
from collections import Counter
from contextlib import ExitStack, suppress
from itertools import product

import pytest

from django_backwave import schedules
from django_backwave.client import hooks
from django_backwave.features.schedules import builds_in_progress
from django_backwave.features.schedules.builds_in_progress import (
    JobBuildTracker,
    KeyOrHookHangs,
    StillBuilding,
)
from django_backwave.models import Job, Schedule
from tests.features.schedules.handlers import daily, tick
from tests.features.schedules.support import (
    HOUR,
    SECOND,
    declare_schedule,
    enqueued_occurrences,
    poll_schedules,
    run_schedulers_for,
    start_scheduler,
)

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

meanwhile = []


def slow_key(at, who):
    while meanwhile:
        meanwhile.pop()()
    return at


def test_key_function_that_returns_after_its_timeout_enqueues_and_clears_the_error(clock):
    declare_schedule(task=tick.using(key=slow_key), name="slow")
    declare_schedule()
    first, seen = (
        start_scheduler(random=lambda: 0.0, builds=JobBuildTracker(lambda: clock.now.timestamp())),
        [],
    )

    def others_go_on():
        second = first.copy_for_new_thread()
        for seconds in (29, 2):
            run_schedulers_for(clock, seconds * SECOND, second)
            seen.append((enqueued_occurrences(), Schedule.objects.get(pk="code:slow").error))

    meanwhile.append(others_go_on)
    clock.advance(HOUR)
    first.poll()

    assert seen == [(["01 13:00"], None), (["01 13:00"], "KeyOrHookHangs")]
    assert (enqueued_occurrences("slow"), enqueued_occurrences()) == (["01 13:00"], ["01 13:00"])
    assert not Schedule.objects.exclude(failed_at=None).exists()


def test_hung_builds_are_capped_per_job_name_and_the_error_has_their_stack():
    now = [0.0]
    under_way = JobBuildTracker(lambda: now[0])
    with ExitStack() as stack:
        for number in range(builds_in_progress.MAX_BUILDS_PER_NAME):
            stack.enter_context(under_way.track(f"s{number}", "digest"))
        with pytest.raises(StillBuilding):
            stack.enter_context(under_way.track("next", "digest"))
        now[0] = builds_in_progress.BUILD_TIMEOUT_SECONDS
        with pytest.raises(
            KeyOrHookHangs, match=r"(?s)digest has not returned for 30 s.*test_hanging_hooks\.py"
        ):
            stack.enter_context(under_way.track("next", "digest"))
        with under_way.track("other", "report"):
            assert under_way.seconds_in_build(threading.current_thread()) == 30


def test_hanging_jobs_of_many_names_take_a_bounded_number_of_threads():
    under_way, admitted = JobBuildTracker(), Counter()
    with ExitStack() as stack:
        for name, number in product(range(100), range(9)):
            with suppress(StillBuilding):
                stack.enter_context(under_way.track(f"{name}:{number}", str(name)))
                admitted[name] += 1

    assert (admitted.total(), admitted[0], admitted[20]) == (
        builds_in_progress.MAX_BUILDS,
        builds_in_progress.MAX_BUILDS_PER_NAME,
        1,
    )


def test_schedules_with_slow_hooks_are_enqueued_one_per_poll(clock, monkeypatch):
    def slowly(task):
        if task.job_name == "daily":
            clock.advance(0.8 * SECOND)

    for number in range(30):
        schedules.put(f"s{number}", daily, "@hourly", occurrence=f"day:{number}-%Y%m%d%H")
    declare_schedule(2 * SECOND, occurrence="at:%M:%S")
    worker = start_scheduler(builds=JobBuildTracker(lambda: clock.now.timestamp()))
    clock.advance(HOUR)
    monkeypatch.setattr(hooks, "headers_for", slowly)
    looks = poll_schedules(worker)

    assert Job.objects.filter(name="daily").count() == 30
    assert max(sum(each.job.name == "daily" for each in one.occurrences) for one in looks) == 1
    assert max(sum(each.job.name == "tick" for each in one.occurrences) for one in looks) == 1


def test_schedule_with_a_slow_hook_is_not_starved_by_one_that_is_always_due(clock, monkeypatch):
    """On a starved machine any build may be slow, and each look finds the more frequent schedule due."""

    def slowly(task):
        if task.job_name == "daily":
            clock.advance(0.1 * SECOND)

    declare_schedule(SECOND, occurrence="at:%M:%S")
    declare_schedule(3 * SECOND, task=daily, name="rarer", kwargs={}, occurrence="day:%M:%S")
    worker = start_scheduler(builds=JobBuildTracker(lambda: clock.now.timestamp()))
    monkeypatch.setattr(hooks, "headers_for", slowly)
    for _ in range(10):
        clock.advance(3 * SECOND)
        assert not worker.poll().failures

    assert Job.objects.filter(name="daily").count() == 10


def leaving(**_):
    sys.exit()


def test_a_key_function_that_exits_fails_only_its_schedule(clock):
    declare_schedule(task=tick.using(key=leaving), name="leaving")
    declare_schedule()
    run_schedulers_for(clock, HOUR, start_scheduler())

    assert (enqueued_occurrences(), Schedule.objects.get(pk="code:leaving").error) == (
        ["01 13:00"],
        "SystemExit",
    )
