"""Workers that disagree, a schedule that is taken out and put back, and a job that is moved."""

import json
from datetime import timedelta

import pytest

from django_backwave import JobState, schedules
from django_backwave.features.schedules import declared as declarations
from django_backwave.features.schedules.due_schedules import SchedulePoller
from django_backwave.models import Job, Schedule, Worker
from django_backwave.monitoring.doctor.diagnosis import run_all_checks
from django_backwave.testing import run_jobs
from tests.features.schedules.handlers import tick
from tests.features.schedules.support import DAY, HOUR, declare_schedule, enqueued_occurrences, poll_schedules
from tests.monitoring.support import add_to_tally
from tests.monitoring.why.support import register_live_worker
from tests.support.commands import call_backwave_command

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

MINUTE = timedelta(minutes=1)


class SchedulerHost:
    """A worker that announces itself, with the schedules that are declared now."""

    def __init__(self, name):
        self.name, self.declared, self.told = name, declarations.declared_schedules(), []
        self.timetable = SchedulePoller(self.declared, using="default")
        self.announce()
        self.look()

    def announce(self):
        rules = {id: each.rule.text for id, each in self.declared.items()}
        register_live_worker(self.name, schedules=list(self.declared), rules=rules, now=None)

    def look(self):
        looks = poll_schedules(self.timetable)
        self.told += [rule for each in looks for rule in each.lost_disputes.values()]
        return looks[-1].next_due_in

    def stop(self):
        Worker.objects.filter(pk=self.name).delete()


def start_host(name, when, **options):
    declarations._declared.clear()
    if when:
        declare_schedule(when, **options)
    return SchedulerHost(name)


def run_hosts_for(clock, span, *hosts, step=20 * MINUTE):
    for _ in range(span // step):
        clock.advance(step)
        for each in hosts:
            each.announce()
        for each in hosts:
            each.look()


def start_hosts_with_conflicting_schedules():
    return [start_host(f"w{minute}", f"{minute} 3 * * *") for minute in (0, 40, 20)]


def test_one_rule_wins_when_workers_declare_conflicting_rules(clock):
    hosts = start_hosts_with_conflicting_schedules()
    run_hosts_for(clock, 2 * DAY, *hosts, step=HOUR)

    assert enqueued_occurrences() == ["02 03:20", "03 03:20"]
    assert [each.told for each in hosts] == [["20 3 * * * UTC"]] * 2 + [[]]


def test_status_doctor_and_why_report_conflicting_rules_after_15_minutes(clock):
    hosts = start_hosts_with_conflicting_schedules()
    run_hosts_for(clock, 14 * MINUTE, *hosts, step=7 * MINUTE)
    assert "disagree" not in call_backwave_command("status")[1]
    run_hosts_for(clock, MINUTE, *hosts, step=MINUTE)
    text = "All follow 20 3 * * * UTC, but some declare 0 3 * * * UTC on host, 40 3 * * * UTC on host."
    [doctor] = (each for each in run_all_checks(known=[], using="default") if each.check == "schedules")

    assert [
        text in each
        for each in (call_backwave_command("status")[1], doctor.text, schedules.why("tick").reasons[0].text)
    ] == [True] * 3
    assert schedules.why("tick").reasons[0].code == "schedule-disputed"
    assert (
        json.loads(call_backwave_command("status", "--json")[1])["schedules"][0]["condition"]
        == "workers disagree"
    )


def test_worker_restarting_with_another_rule_does_not_change_the_winning_rule(clock):
    hosts = start_hosts_with_conflicting_schedules()
    run_hosts_for(clock, 15 * HOUR - 20 * MINUTE, *hosts)
    hosts[0].stop()
    hosts[0] = start_host("again", "50 2 * * *")
    run_hosts_for(clock, 2 * HOUR, *hosts, step=10 * MINUTE)

    assert enqueued_occurrences() == ["02 03:20"]


@pytest.mark.parametrize("stops_after", [HOUR, 15 * HOUR - 20 * MINUTE], ids=["long before", "just before"])
def test_remaining_workers_rule_takes_over_without_missing_an_occurrence(clock, stops_after):
    loser, winner = start_host("old", "0 3 * * *"), start_host("canary", "@yearly")
    run_hosts_for(clock, stops_after, loser, winner)
    winner.stop()
    run_hosts_for(clock, 16 * HOUR - stops_after, loser)

    assert enqueued_occurrences() == ["02 03:00"]
    assert Schedule.objects.values_list("rule", "disputed_since").get() == ("0 3 * * * UTC", None)


def test_disputed_since_starts_anew_with_each_deploy(clock):
    first, second = start_host("first", "0 3 * * *"), start_host("second", "0 4 * * *")
    first.stop()
    run_hosts_for(clock, HOUR, second)
    start_host("third", "0 5 * * *")

    assert Schedule.objects.values_list("rule", "disputed_since").get() == ("0 5 * * * UTC", clock.now)


def test_occurrence_is_formatted_in_the_time_zone_of_the_winning_rule(clock):
    loser = start_host("berlin", "0 3 * * *", tz="Europe/Berlin")
    run_hosts_for(clock, DAY, loser, start_host("tokyo", "0 3 * * *", tz="Asia/Tokyo"), step=HOUR)

    assert enqueued_occurrences() == ["02 03:00"]


# Taken out, and put back.


def deploy_without_schedule(clock):
    start_host("first", "@hourly", catch_up=9).stop()
    without = start_host("without", None)
    clock.advance(2 * HOUR)
    assert without.timetable.retire() == []
    clock.advance(MINUTE)
    return without


def test_retired_schedule_declared_again_does_not_catch_up(clock):
    without = deploy_without_schedule(clock)
    assert [without.timetable.retire() for _ in range(2)] == [["code:tick"], []]
    without.stop()
    clock.advance(100 * DAY)
    back = start_host("back", "30 * * * *", catch_up=9)
    assert enqueued_occurrences() == []
    run_hosts_for(clock, HOUR, back)

    assert enqueued_occurrences() == ["09 14:30"]


@pytest.mark.parametrize(("minutes", "retired"), [(11, ["code:tick"]), (9, []), (60, [])])
def test_new_worker_retires_schedules_only_if_other_workers_were_already_running(clock, minutes, retired):
    start_host("old", "@hourly").stop()
    clock.advance(DAY)
    add_to_tally(1, ago=minutes, now=clock.now)

    assert start_host("new", None).timetable.retire(is_new=True) == retired


def test_restored_schedule_catches_up_after_a_later_outage(clock):
    deploy_without_schedule(clock).timetable.retire()
    start_host("back", "@hourly", catch_up=9).stop()
    clock.advance(2 * HOUR)
    start_host("after the outage", "@hourly", catch_up=9)

    assert enqueued_occurrences() == ["01 15:00", "01 16:00"]


def test_a_schedule_that_another_live_worker_declares_is_not_retired(clock):
    slow, without = start_host("slow", "@hourly"), start_host("without", None)
    clock.advance(3 * HOUR)
    slow.announce()

    assert without.timetable.retire() == []


def test_status_shows_a_retired_schedule_as_late_if_the_code_declares_it(clock):
    deploy_without_schedule(clock).timetable.retire()
    declare_schedule()

    assert json.loads(call_backwave_command("status", "--json")[1])["schedules"][0]["condition"] == "late"


# A job is moved.

moved = tick.with_checked(job_name="moved", aliases=("tick",))


def start_host_with_renamed_schedule(name="new", **options):
    declarations._declared.clear()
    declare_schedule(task=moved, name="moved", kwargs={"who": "tick"}, **options)
    return SchedulerHost(name)


@pytest.fixture(autouse=True)
def _disable_task_registration(monkeypatch):
    monkeypatch.setattr(declarations.registry, "register", lambda task: None)


def test_pause_and_override_are_copied_once_to_a_renamed_jobs_schedule(clock):
    start_host("old", "@hourly").stop()
    schedules.override("tick", "20 * * * *")
    schedules.pause("tick", actor="ana")
    new = start_host_with_renamed_schedule()
    run_hosts_for(clock, HOUR, new)
    assert (enqueued_occurrences(), Schedule.objects.get(pk="code:moved").paused_by) == ([], "ana")
    schedules.resume("moved")
    run_hosts_for(clock, HOUR, start_host_with_renamed_schedule("restarted"))

    assert enqueued_occurrences() == ["01 13:20"]


def test_old_and_new_workers_make_one_job_for_each_occurrence(clock):
    old = start_host("old", "@hourly")
    new = start_host_with_renamed_schedule()
    run_hosts_for(clock, HOUR, new, old)
    old.stop()
    run_hosts_for(clock, 2 * HOUR, new, step=HOUR)

    assert enqueued_occurrences() == ["01 13:00", "01 14:00", "01 15:00"]
    assert list(Job.objects.order_by("pk").values_list("name", flat=True)) == ["tick", "moved", "moved"]


def test_a_pause_during_the_deploy_stops_old_and_new_workers(clock):
    old = start_host("old", "@hourly")
    new = start_host_with_renamed_schedule()
    assert schedules.pause("moved")
    run_hosts_for(clock, HOUR, new, old)
    old.stop()
    run_hosts_for(clock, HOUR, new)

    assert enqueued_occurrences() == []
    assert schedules.run_now("moved").created


@pytest.mark.parametrize("queue", ["default", "former"])
def test_renamed_schedule_does_not_overlap_a_job_of_its_former_name(clock, queue):
    old = start_host("old", "@hourly", overlap=False, task=tick.using(queue_name=queue))
    run_hosts_for(clock, HOUR, old)
    old.stop()
    new = start_host_with_renamed_schedule(overlap=False)
    run_hosts_for(clock, HOUR, new)
    assert not schedules.run_now("moved").created
    assert len(run_jobs()) == 1
    run_hosts_for(clock, HOUR, new)

    assert enqueued_occurrences() == ["01 13:00", "01 15:00"]
    assert Job.objects.get(state=JobState.READY).key == "schedule:code:moved"


def test_a_roll_back_and_a_second_deploy_repeat_nothing(clock):
    options = {"when": "@hourly", "catch_up": 9}
    for start in [
        lambda: start_host("old", **options),
        lambda: start_host_with_renamed_schedule(**options),
    ] * 2:
        worker = start()
        run_hosts_for(clock, HOUR, worker)
        worker.stop()

    assert enqueued_occurrences() == [f"01 {hour}:00" for hour in range(13, 17)]


def test_a_roll_back_beside_new_workers_makes_one_job_for_each_occurrence(clock):
    start_host("old", "@hourly").stop()
    new = start_host_with_renamed_schedule()
    run_hosts_for(clock, HOUR, new)
    old = start_host("rolled back", "@hourly")
    run_hosts_for(clock, HOUR, old, new)
    new.stop()
    run_hosts_for(clock, HOUR, old)

    assert enqueued_occurrences() == ["01 13:00", "01 14:00", "01 15:00"]


def test_pauses_and_resumes_follow_a_roll_back_and_a_second_deploy(clock):
    start_host("old", "@hourly").stop()
    start_host_with_renamed_schedule().stop()
    schedules.pause("moved")
    old = start_host("rolled back", "@hourly")
    run_hosts_for(clock, HOUR, old)
    schedules.resume("tick")
    old.stop()
    run_hosts_for(clock, HOUR, start_host_with_renamed_schedule())

    assert enqueued_occurrences() == ["01 14:00"]


def test_renamed_schedule_skips_an_occurrence_that_was_enqueued_under_its_former_name(clock):
    start_host("old", "@hourly").stop()
    new = start_host_with_renamed_schedule()
    clock.advance(HOUR)
    Schedule.objects.filter(pk="code:tick").update(done_until=clock.now)  # it has enqueued for 13:00
    register_live_worker("other", schedules=["code:tick"], now=None)
    new.look()

    assert enqueued_occurrences() == []


def test_old_pause_is_not_copied_to_a_schedule_renamed_under_the_previous_release(clock):
    start_host("old", "@hourly").stop()
    schedules.pause("tick")
    clock.advance(HOUR)
    Schedule.objects.create(
        id="code:moved", rule="0 * * * * UTC", since=clock.now, done_until=clock.now, next_at=clock.now + HOUR
    )
    run_hosts_for(clock, HOUR, start_host_with_renamed_schedule())

    assert enqueued_occurrences() == ["01 14:00"]
