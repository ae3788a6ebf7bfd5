"""The worker's code decides which gates a job passes, whatever lane it is stored in."""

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
from tests.store.latches.support import settle_job, virtual_now
from tests.store.limits.handlers import export, free, pull, push, resize, single
from tests.store.limits.support import (
    ManualWorker,
    enqueue_for_tenants,
    redefined_task,
    start_jobs,
    tenants_of,
)
from tests.support.factories import WORKER, make_report, now_plus, settle_reports

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


def renamed_task(task, name="moved"):
    limit = Limit(at_once=task.limit.at_once, each=task.limit.each)
    return redefined_task(task, job_name=name, aliases=(task.job_name, *task.aliases), limit=limit)


def assert_jobs_run_serially(hand, count):
    """Run so many jobs, and check that no other starts beside one."""
    jobs = []
    for _ in range(count):
        [job] = hand.start()
        assert hand.start() == []
        settle_job(job)
        jobs.append(job)
    return jobs


def waiting_jobs_have_no_attempts():
    return set(Job.objects.filter(state=JobState.WAITING).values_list("attempt", flat=True)) == {0}


def test_newly_added_limit_applies_to_jobs_enqueued_with_turns_only():
    enqueue_for_tenants(resize, "aabbcc")
    new = redefined_task(resize, limit=Limit("crm", at_once=1))
    enqueue_for_tenants(new, "ad")
    jobs = assert_jobs_run_serially(ManualWorker([new]), 8)

    assert [job.fencing_number for job in jobs] == sorted({job.fencing_number for job in jobs})
    assert {job.attempt for job in jobs} == {1}
    assert Counter(job.lane.partition("/")[0] for job in jobs) == {"resize": 6, "crm": 2}


def test_newly_added_second_limit_applies_to_enqueued_jobs():
    enqueue_for_tenants(push, "abcd")

    assert_jobs_run_serially(
        ManualWorker([redefined_task(push, limit=(push.limit, Limit("second", at_once=1)))]), 4
    )


@pytest.mark.parametrize(
    "options",
    [
        {"limit": Limit(Size.LARGE, at_once=1)},
        {"limit": Limit(Size.LARGE, at_once=1, each="{tenant}"), "turns": None},
        {"limit": (Limit("first", at_once=5), Limit(Size.LARGE, at_once=1))},
        {"limit": Limit(at_once=1), "job_name": Size.LARGE},
    ],
)
def test_limit_named_by_an_enum_member_uses_its_value(options: dict[str, object]) -> None:
    task = redefined_task(push, **options)
    former, _ = enqueue_for_tenants(task, "aa")
    assert "Size" not in Job.objects.get(pk=former.id).lane
    Job.objects.filter(pk=former.id).update(
        lane=f"{Size.LARGE}/a"
    )  # a stored lane may have the member's name

    assert_jobs_run_serially(ManualWorker([task]), 2)


def test_job_moved_off_a_stopped_limit_starts_and_logs_left_limit(caplog):
    ManualWorker([push, redefined_task(free, limit=push.limit)]).start()
    operations.set_limit("crm", at_once=0)
    result, _ = enqueue_for_tenants(push, "aa")

    assert (
        len(
            ManualWorker(
                [
                    redefined_task(push, limit=Limit("other", at_once=1)),
                    redefined_task(free, limit=push.limit),
                ]
            ).start()
        )
        == 1
    )
    assert "action=left_limit limit=crm names=push" in caplog.text
    operations.requeue([result.id])
    [last] = Job.objects.filter(state=JobState.WAITING)
    assert [each.values["limit"] for each in why(last.pk).reasons if "limit" in each.values] == ["other"]


def test_removed_and_restored_limit_keeps_its_override():
    ManualWorker([push]).start()
    operations.set_limit("crm", at_once=1)
    enqueue_for_tenants(push, "abcdef")
    assert len(ManualWorker([redefined_task(push, limit=None)]).start(2)) == 2

    assert len(ManualWorker([push]).start()) == 1


def test_renamed_job_shares_one_limit_across_old_and_new_lanes():
    enqueue_for_tenants(single, "aaa")
    enqueue_for_tenants(renamed_task(single), "bbb")

    assert sorted(tenants_of(assert_jobs_run_serially(ManualWorker([renamed_task(single)]), 6))) == list(
        "aaabbb"
    )


@pytest.mark.parametrize("jobs", [["single"], None], ids=["jobs recorded", "jobs not recorded"])
def test_limit_override_is_copied_once_to_a_renamed_job(jobs, caplog):
    ManualWorker([single]).start()
    operations.set_limit("single", at_once=0, actor="ana")
    models.Limit.objects.update(jobs=jobs)
    enqueue_for_tenants(single, "aa")
    enqueue_for_tenants(renamed_task(single), "b")
    assert ManualWorker([renamed_task(single)]).start() == []
    assert (models.Limit.objects.get(pk="moved").set_by, "left_limit" in caplog.text) == ("ana", False)
    ManualWorker([single]).start()  # a worker of the release before is restarted
    operations.reset_limit("moved")

    assert len(ManualWorker([renamed_task(single)]).start()) == 1


def test_tenant_overrides_and_slow_downs_survive_a_job_rename(clock):
    enqueue_for_tenants(export, "aabbbc")
    settle_job(ManualWorker([export]).start(1)[0], Snoozed(30, closes=True))
    operations.set_limit("export", each="tenant:b", at_once=2)
    hand = ManualWorker([renamed_task(export)])
    assert sorted(tenants_of(hand.start())) == list("bbc")
    clock.advance(seconds=30)

    assert tenants_of(hand.start()) == "a"


def test_stopped_limit_stays_stopped_when_a_rename_is_reverted():
    there = renamed_task(single)
    ManualWorker([single]).start()
    ManualWorker([there]).start()
    operations.set_limit("moved", at_once=0)
    single.enqueue()

    assert ManualWorker([redefined_task(single, aliases=("moved",))]).start() == []


@pytest.mark.parametrize(
    "operate",
    [partial(operations.set_limit, at_once=0), operations.reset_limit, operations.open_limit],
    ids=["set", "reset", "open"],
)
@pytest.mark.parametrize(
    "new",
    [renamed_task(single), redefined_task(single, limit=Limit("moved", at_once=1))],
    ids=["moved", "renamed"],
)
@pytest.mark.parametrize("here", ["old", "new"])
def test_the_former_name_of_a_limit_gets_a_warning(monkeypatch, caplog, operate, new, here):
    monkeypatch.setattr(registry, "tasks", lambda: [single if here == "old" else new])
    ManualWorker([single]).start()
    enqueue_for_tenants(single, "aa")
    operate("single")
    assert "unused_limit" not in caplog.text
    ManualWorker([new]).start()
    operate("single")

    assert "No job passes the limit 'single' any more. Its jobs now have: 'moved'." in caplog.text


def test_adding_each_splits_the_backlog_by_tenant_without_extra_attempts():
    enqueue_for_tenants(redefined_task(export, limit=Limit("export", at_once=9)), "a" * 700 + "bcd")

    assert sorted(tenants_of(start_jobs())) == list("abcd")
    assert waiting_jobs_have_no_attempts()


def test_a_backlog_is_divided_when_each_names_another_argument():
    old = redefined_task(single, limit=Limit("by", at_once=1, each="{seconds}"))
    new = redefined_task(single, limit=Limit("by", at_once=1, each="{tenant}"))
    enqueue_for_tenants(old, "a" * 600 + "bc")

    assert sorted(tenants_of(ManualWorker([new]).start())) == list("abc")


def test_a_stored_job_without_a_tenant_starts_under_each():
    enqueue_for_tenants(resize, [None, None, "a"])
    jobs = ManualWorker(
        [redefined_task(resize, turns=None, limit=Limit(at_once=1, each="t:{tenant}"))]
    ).start()

    assert sorted(job.lane for job in jobs) == ["resize/", "resize/t:a"]


def test_two_releases_with_other_limits_both_start_jobs_and_move_none():
    new = redefined_task(push, limit=Limit("renamed", at_once=1))
    enqueue_for_tenants(push, "aabb")
    enqueue_for_tenants(new, "aabb")
    lanes = dict(Job.objects.values_list("pk", "lane"))
    hands, counts = (ManualWorker([push]), ManualWorker([new])), []
    for _ in range(2):
        jobs = [hand.start() for hand in hands]
        counts += [sum(bool(settle_job(job)) for job in its) for its in jobs]

    assert (counts, dict(Job.objects.values_list("pk", "lane"))) == ([3, 1, 3, 1], lanes)


daily = redefined_task(export, limit=Limit("export", starts=1, per=86400, each="tenant:{tenant}"))


def test_unroutable_job_refunds_its_rate_limit_once():
    ManualWorker([daily]).start()
    enqueue_for_tenants(daily, "aa")
    [job] = ManualWorker([push]).start()
    settle_job(job, Unroutable("no handler"))
    hand = ManualWorker([daily])
    assert len(hand.start()) == 1
    settle_job(job, Unroutable("no handler"))  # as after a lost reply

    assert [hand.start() for _ in range(2)] == [[], []]
    assert models.Limit.objects.get(pk="export/tenant:a").spent == 1


@pytest.mark.parametrize(("started_after", "starts"), [(None, 1), (1.0, 0)])
def test_released_job_refunds_its_rate_limit_unless_its_handler_started(started_after, starts):
    enqueue_for_tenants(daily, "aa")
    hand = ManualWorker([daily])
    [job] = hand.start()
    assert job.spacing == pytest.approx(86400)

    settle_reports(make_report(job, Released(), started_after=started_after), now=virtual_now())

    assert len(hand.start()) == starts


def test_a_worker_without_runners_leaves_a_lane_alone_unless_it_has_other_jobs():
    unable = {"skip_names": ("push",), "unable": frozenset({"push"})}
    enqueue_for_tenants(push, "aa")
    assert ManualWorker().start(**unable) == []
    assert set(Job.objects.values_list("state", flat=True)) == {JobState.WAITING}

    enqueue_for_tenants(pull, "a")
    assert [job.name for job in ManualWorker().start(**unable)] == ["pull"]


def test_job_released_at_shutdown_refunds_its_rate_limit():
    enqueue_for_tenants(daily, "aabb")
    hand = ManualWorker([daily])
    running, late = hand.start(2)
    hand.lanes.refund_rate_limits(
        release_unknown_leases({running.key}, worker=WORKER, using="default", now=virtual_now())
    )

    assert tenants_of(hand.start()) == tenants_of([late])


def test_job_moved_to_another_lane_refunds_its_rate_limit():
    paced = redefined_task(push, limit=Limit("crm", starts=1, per=86400))
    enqueue_for_tenants(redefined_task(free, limit=paced.limit, turns="{tenant}"), "a")
    enqueue_for_tenants(paced, "a")

    assert sorted(
        job.name for job in ManualWorker([paced, redefined_task(free, turns="{tenant}")]).start()
    ) == [
        "free",
        "push",
    ]


def test_changed_each_format_warns_of_orphaned_tenant_overrides(caplog):
    operations.set_limit("export", each="tenant:a", at_once=0)
    ManualWorker([export]).start()
    assert "left_tenant" not in caplog.text
    ManualWorker([redefined_task(export, limit=Limit(at_once=1, each="org:{tenant}"))]).start()

    assert "action=left_tenant count=1 limits=export/tenant:a" in caplog.text


def test_unknown_limit_shows_in_why_and_set_limit_unblocks_its_jobs():
    ManualWorker([redefined_task(free, limit=Limit("before", at_once=1))]).start()
    result, _ = enqueue_for_tenants(redefined_task(free, limit=Limit("rolled back", at_once=1)), "ab")
    hand = ManualWorker([free])
    assert hand.start() == []
    assert "limit-unknown" in [each.code for each in why(result).reasons]
    operations.set_limit("rolled back", at_once=5)

    assert len(hand.start()) == 2


def test_run_jobs_applies_a_newly_added_limit_to_enqueued_jobs(monkeypatch):
    enqueue_for_tenants(resize, "abc")
    new = redefined_task(resize, limit=Limit("crm", starts=1, per=60))
    monkeypatch.setattr(registry, "tasks", lambda: [new])

    assert len(run_jobs(until=now_plus(61))) == 2
