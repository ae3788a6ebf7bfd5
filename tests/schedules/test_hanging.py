"""A key function or a hook that hangs makes its own schedule fail, and no other."""

import threading
from contextlib import ExitStack

import pytest

from django_backwave.models import Schedule
from django_backwave.worker import builds
from django_backwave.worker.builds import Builds, KeyOrHookHangs, StillBuilding
from tests.schedules.handlers import tick
from tests.schedules.support import HOUR, SECOND, keeper, live, made, ticking

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

meanwhile = []


def slow_key(at, who):
    while meanwhile:
        meanwhile.pop()()
    return at


def test_a_build_that_ends_after_its_schedule_was_found_failing_still_counts(clock):
    ticking(task=tick.using(key=slow_key), name="slow")
    ticking()
    first, seen = keeper(random=lambda: 0.0), []
    first.builds = Builds(lambda: clock.now.timestamp())

    def others_go_on():
        second = first.successor()
        for seconds in (29, 2):
            live(clock, seconds * SECOND, second)
            seen.append((made(), Schedule.objects.get(pk="code:slow").error))

    meanwhile.append(others_go_on)
    clock.advance(HOUR)
    first.look()

    assert seen == [(["01 13:00"], None), (["01 13:00"], "KeyOrHookHangs")]
    assert (made("slow"), made()) == (["01 13:00"], ["01 13:00"])
    assert not Schedule.objects.exclude(failed_at=None).exists()


def test_the_error_says_where_it_hangs_and_one_job_takes_few_threads():
    now = [0.0]
    under_way = Builds(lambda: now[0])
    with ExitStack() as stack:
        for number in range(builds.MOST_OF_A_NAME):
            stack.enter_context(under_way.of(f"s{number}", "digest"))
        with pytest.raises(StillBuilding):
            stack.enter_context(under_way.of("next", "digest"))
        now[0] = builds.HANGS_AFTER
        with pytest.raises(KeyOrHookHangs, match=r"(?s)digest has not returned for 30 s.*test_hanging\.py"):
            stack.enter_context(under_way.of("next", "digest"))
        with under_way.of("other", "report"):
            assert under_way.seconds_of(threading.current_thread()) == 30

    assert len(under_way) == 0
