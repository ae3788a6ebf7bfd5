"""The worker's code decides which gates a job passes, whatever lane an earlier release has put it in."""

from collections import Counter
from functools import partial

import pytest

from django_backwave import JobState, Limit, models, operations, why
from django_backwave.client import registry
from django_backwave.core.outcome import Released, Snoozed, Unroutable
from django_backwave.models import Job
from django_backwave.store.claim.release import release_unknown_leases
from django_backwave.testing import run_jobs
from tests.client.keyed_handlers import Size
from tests.store.latches.support import end, now
from tests.store.limits.handlers import export, free, pull, push, resize, single
from tests.store.limits.support import Hand, changed, many, start, tenants
from tests.support.factories import WORKER, after, report, send

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.usefixtures("clock"),
    pytest.mark.rest,
    pytest.mark.extra_on("mysql"),
]


def moved(task, name="moved"):
    limit = Limit(at_once=task.limit.at_once, each=task.limit.each)
    return changed(task, job_name=name, aliases=(task.job_name, *task.aliases), limit=limit)


def one_by_one(hand, count):
    """Run so many jobs, and check that no other starts beside one."""
    jobs = []
    for _ in range(count):
        [job] = hand.start()
        assert hand.start() == []
        end(job)
        jobs.append(job)
    return jobs


def untouched():
    return set(Job.objects.filter(state=JobState.WAITING).values_list("attempt", flat=True)) == {0}


def test_a_new_limit_holds_for_the_backlog_of_a_job_with_turns():
    many(resize, "aabbcc")
    new = changed(resize, limit=Limit("crm", at_once=1))
    many(new, "ad")
    jobs = one_by_one(Hand([new]), 8)

    assert [job.fencing_number for job in jobs] == sorted({job.fencing_number for job in jobs})
    assert {job.attempt for job in jobs} == {1}
    assert Counter(job.lane.partition("/")[0] for job in jobs) == {"resize": 6, "crm": 2}


def test_a_second_limit_holds_for_the_backlog():
    many(push, "abcd")

    one_by_one(Hand([changed(push, limit=(push.limit, Limit("second", at_once=1)))]), 4)


@pytest.mark.parametrize(
    "options",
    [
        {"limit": Limit(Size.LARGE, at_once=1)},
        {"limit": Limit(Size.LARGE, at_once=1, each="{tenant}"), "turns": None},
        {"limit": (Limit("first", at_once=5), Limit(Size.LARGE, at_once=1))},
        {"limit": Limit(at_once=1), "job_name": Size.LARGE},
    ],
)
def test_a_limit_that_an_enum_member_names_is_that_of_its_value(options: dict[str, object]) -> None:
    task = changed(push, **options)
    former, _ = many(task, "aa")
    assert "Size" not in Job.objects.get(pk=former.id).lane
    Job.objects.filter(pk=former.id).update(lane=f"{Size.LARGE}/a")  # as 0.2.0 stores it

    one_by_one(Hand([task]), 2)


def test_a_job_that_has_left_a_stopped_limit_starts_and_the_log_says_so(caplog):
    Hand([push, changed(free, limit=push.limit)]).start()
    operations.set_limit("crm", at_once=0)
    result, _ = many(push, "aa")

    assert (
        len(Hand([changed(push, limit=Limit("other", at_once=1)), changed(free, limit=push.limit)]).start())
        == 1
    )
    assert "action=left_limit limit=crm names=push" in caplog.text
    operations.requeue([result.id])
    [last] = Job.objects.filter(state=JobState.WAITING)
    assert [each.values["limit"] for each in why(last.pk).reasons if "limit" in each.values] == ["other"]


def test_a_limit_that_is_taken_out_and_put_back_keeps_its_operators_numbers():
    Hand([push]).start()
    operations.set_limit("crm", at_once=1)
    many(push, "abcdef")
    assert len(Hand([changed(push, limit=None)]).start(2)) == 2

    assert len(Hand([push]).start()) == 1


def test_a_moved_job_has_one_limit_for_its_old_and_new_lanes():
    many(single, "aaa")
    many(moved(single), "bbb")

    assert sorted(tenants(one_by_one(Hand([moved(single)]), 6))) == list("aaabbb")


@pytest.mark.parametrize("jobs", [["single"], None], ids=["this release", "0.2.0"])
def test_an_operators_stop_follows_a_moved_job_once(jobs, caplog):
    Hand([single]).start()
    operations.set_limit("single", at_once=0, actor="ana")
    models.Limit.objects.update(jobs=jobs)
    many(single, "aa")
    many(moved(single), "b")
    assert Hand([moved(single)]).start() == []
    assert (models.Limit.objects.get(pk="moved").set_by, "left_limit" in caplog.text) == ("ana", False)
    Hand([single]).start()  # a worker of the release before is restarted
    operations.reset_limit("moved")

    assert len(Hand([moved(single)]).start()) == 1


def test_tenants_numbers_and_closings_follow_a_moved_job(clock):
    many(export, "aabbbc")
    end(Hand([export]).start(1)[0], Snoozed(30, closes=True))
    operations.set_limit("export", each="tenant:b", at_once=2)
    hand = Hand([moved(export)])
    assert sorted(tenants(hand.start())) == list("bbc")
    clock.advance(seconds=30)

    assert tenants(hand.start()) == "a"


def test_a_stop_follows_a_job_that_is_moved_back():
    there = moved(single)
    Hand([single]).start()
    Hand([there]).start()
    operations.set_limit("moved", at_once=0)
    single.enqueue()

    assert Hand([changed(single, aliases=("moved",))]).start() == []


@pytest.mark.parametrize(
    "operate",
    [partial(operations.set_limit, at_once=0), operations.reset_limit, operations.open_limit],
    ids=["set", "reset", "open"],
)
@pytest.mark.parametrize(
    "new", [moved(single), changed(single, limit=Limit("moved", at_once=1))], ids=["moved", "renamed"]
)
@pytest.mark.parametrize("here", ["old", "new"])
def test_the_former_name_of_a_limit_gets_a_warning(monkeypatch, caplog, operate, new, here):
    monkeypatch.setattr(registry, "tasks", lambda: [single if here == "old" else new])
    Hand([single]).start()
    many(single, "aa")
    operate("single")
    assert "unused_limit" not in caplog.text
    Hand([new]).start()
    operate("single")

    assert "No job passes the limit 'single' any more. Its jobs now have: 'moved'." in caplog.text


def test_a_backlog_from_before_each_is_divided_without_attempts():
    many(changed(export, limit=Limit("export", at_once=9)), "a" * 700 + "bcd")

    assert sorted(tenants(start())) == list("abcd")
    assert untouched()


def test_a_backlog_is_divided_when_each_names_another_argument():
    old = changed(single, limit=Limit("by", at_once=1, each="{seconds}"))
    new = changed(single, limit=Limit("by", at_once=1, each="{tenant}"))
    many(old, "a" * 600 + "bc")

    assert sorted(tenants(Hand([new]).start())) == list("abc")


def test_a_stored_job_without_a_tenant_starts_under_each():
    many(resize, [None, None, "a"])
    jobs = Hand([changed(resize, turns=None, limit=Limit(at_once=1, each="t:{tenant}"))]).start()

    assert sorted(job.lane for job in jobs) == ["resize/", "resize/t:a"]


def test_two_releases_with_other_limits_both_start_jobs_and_move_none():
    new = changed(push, limit=Limit("renamed", at_once=1))
    many(push, "aabb")
    many(new, "aabb")
    lanes = dict(Job.objects.values_list("pk", "lane"))
    hands, counts = (Hand([push]), Hand([new])), []
    for _ in range(2):
        jobs = [hand.start() for hand in hands]
        counts += [sum(bool(end(job)) for job in its) for its in jobs]

    assert (counts, dict(Job.objects.values_list("pk", "lane"))) == ([3, 1, 3, 1], lanes)


daily = changed(export, limit=Limit("export", starts=1, per=86400, each="tenant:{tenant}"))


def test_a_worker_that_lacks_the_job_gives_its_start_back():
    Hand([daily]).start()
    many(daily, "aa")
    [job] = Hand([push]).start()
    end(job, Unroutable("no handler"))
    hand = Hand([daily])
    assert len(hand.start()) == 1
    end(job, Unroutable("no handler"))  # as after a lost reply

    assert [hand.start() for _ in range(2)] == [[], []]
    assert models.Limit.objects.get(pk="export/tenant:a").spent == 1


@pytest.mark.parametrize(("started_after", "starts"), [(None, 1), (1.0, 0)])
def test_a_released_job_gives_its_start_back_unless_its_handler_began(started_after, starts):
    many(daily, "aa")
    hand = Hand([daily])
    [job] = hand.start()
    assert job.spacing == pytest.approx(86400)

    send(report(job, Released(), started_after=started_after), now=now())

    assert len(hand.start()) == starts


def test_a_worker_without_runners_leaves_a_lane_alone_unless_it_has_other_jobs():
    unable = {"skip_names": ("push",), "unable": frozenset({"push"})}
    many(push, "aa")
    assert Hand().start(**unable) == []
    assert set(Job.objects.values_list("state", flat=True)) == {JobState.WAITING}

    many(pull, "a")
    assert [job.name for job in Hand().start(**unable)] == ["pull"]


def test_a_take_that_is_handed_back_at_a_stop_gives_its_starts_back():
    many(daily, "aabb")
    hand = Hand([daily])
    running, late = hand.start(2)
    hand.lanes.refund_rate_limits(
        release_unknown_leases({running.key}, worker=WORKER, using="default", now=now())
    )

    assert tenants(hand.start()) == tenants([late])


def test_a_job_that_is_sent_to_another_lane_gives_its_start_back():
    paced = changed(push, limit=Limit("crm", starts=1, per=86400))
    many(changed(free, limit=paced.limit, turns="{tenant}"), "a")
    many(paced, "a")

    assert sorted(job.name for job in Hand([paced, changed(free, turns="{tenant}")]).start()) == [
        "free",
        "push",
    ]


def test_numbers_of_a_tenant_that_a_new_format_cannot_give_get_a_warning(caplog):
    operations.set_limit("export", each="tenant:a", at_once=0)
    Hand([export]).start()
    assert "left_tenant" not in caplog.text
    Hand([changed(export, limit=Limit(at_once=1, each="org:{tenant}"))]).start()

    assert "action=left_tenant count=1 limits=export/tenant:a" in caplog.text


def test_jobs_of_a_limit_that_no_worker_ever_had_are_explained_and_can_be_freed():
    Hand([changed(free, limit=Limit("before", at_once=1))]).start()
    result, _ = many(changed(free, limit=Limit("rolled back", at_once=1)), "ab")
    hand = Hand([free])
    assert hand.start() == []
    assert "limit-unknown" in [each.code for each in why(result).reasons]
    operations.set_limit("rolled back", at_once=5)

    assert len(hand.start()) == 2


def test_run_jobs_follows_the_code_too(monkeypatch):
    many(resize, "abc")
    new = changed(resize, limit=Limit("crm", starts=1, per=60))
    monkeypatch.setattr(registry, "tasks", lambda: [new])

    assert len(run_jobs(until=after(61))) == 2
