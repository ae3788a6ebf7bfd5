"""Commands accept what they print, and read names and phases alike."""

import json
import re
from datetime import UTC, datetime, timedelta

import pytest
from django.core.management import CommandError
from django.utils import timezone

from django_backwave import JobState, Limit, Snooze, operations, schedules
from django_backwave.base.durations import format_duration
from django_backwave.client import limits, registry
from django_backwave.core.limiting.limits import LimitNumbers, LimitRule
from django_backwave.management.jobs.options import _OPTIONS_BY_ACTION
from django_backwave.models import Job, Mark
from django_backwave.monitoring.reads.ready_phases import DETAILED_PHASES
from django_backwave.store.limits.declarations import declare_limits
from tests.features.steps.support import DAY, flow, plain_workflow  # noqa: F401 - a fixture
from tests.management.support import COMMANDS, load_command, options_of
from tests.monitoring.support import dead_letter_id
from tests.support.commands import call_backwave_command
from tests.support.factories import ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]

ACTIONS_WITH_NAME = [action for action, taken in _OPTIONS_BY_ACTION.items() if "name" in taken]
FILTER_ACTIONS = [action for action, taken in _OPTIONS_BY_ACTION.items() if "state" in taken]

PRINTED_TIME = re.compile(r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d(?:\.\d+)?(?: UTC|Z|[+-]\d\d:\d\d)?")

#: The second 02:30 of the day on which Berlin repeats that hour.
REPEATED = datetime(2026, 10, 25, 1, 30, tzinfo=UTC)


def run_jobs_command(*arguments):
    return call_backwave_command("jobs", *map(str, arguments))


def listed_jobs(*filters):
    return json.loads(run_jobs_command("list", "--json", *filters)[1])["jobs"]


def listed_ids(*filters):
    return [job["id"] for job in listed_jobs(*filters)]


def parse_jobs_options(*arguments):
    return load_command("backwave_jobs").create_parser("", "").parse_args(["list", *arguments])


# Names.


@pytest.mark.parametrize("action", ACTIONS_WITH_NAME)
def test_an_unknown_job_name_fails_each_action(action):
    with pytest.raises(CommandError, match="has the name 'send_newsletter'") as refusal:
        run_jobs_command(action, "--name=send_newsletter", "--noinput")

    assert refusal.value.returncode == 2


def test_a_pause_can_be_ended_after_its_job_name_is_gone():
    job = ready_job(name="removed.handler")
    operations.pause(name="removed.handler")
    Job.objects.filter(pk=job.pk).update(name="other.handler")

    assert run_jobs_command("resume", "--name=removed.handler")[0] == 0


def test_resume_exits_with_1_for_a_known_name_that_is_not_paused():
    assert run_jobs_command("resume", "--name", flow.job_name)[0] == 1


def test_a_name_without_its_module_is_refused_with_the_full_one():
    with pytest.raises(CommandError, match=f"Did you mean '{flow.job_name}'"):
        run_jobs_command("cancel", "--name=flow", "--noinput")


@pytest.mark.parametrize("action", FILTER_ACTIONS)
def test_a_known_name_without_jobs_exits_with_0(action, caplog):
    assert run_jobs_command(action, "--name", flow.job_name, "--noinput")[0] == 0
    assert not caplog.records


@pytest.mark.parametrize("action", FILTER_ACTIONS)
def test_a_name_that_only_a_finished_job_has_is_known(action, caplog):
    ready_job(name="removed.handler", state=JobState.SUCCEEDED)

    assert run_jobs_command(action, "--name=removed.handler", "--noinput")[0] == 0
    assert not caplog.records


def test_an_alias_selects_the_jobs_of_all_names(monkeypatch, plain_workflow):  # noqa: F811
    monkeypatch.setitem(registry._registry._tasks, "old.flow", flow)
    result = flow.enqueue()

    assert listed_ids("--name=old.flow") == [result.id]


@pytest.mark.parametrize("typed", ["{}", "'{}'", " {}\r", "\u201c{}\u201d"])
@pytest.mark.parametrize(("option", "name"), [("--name", "removed.handler"), ("--queue", "mail")])
def test_each_action_reads_a_pasted_name_alike(option, name, typed):
    job = ready_job(name="removed.handler", queue="mail")
    argument = f"{option}={typed.format(name)}"

    assert listed_ids(argument) == [str(job.pk)]
    assert [run_jobs_command(action, argument)[0] for action in ("pause", "resume")] == [0, 0]
    assert "cancelled: 1" in run_jobs_command("cancel", argument, "--noinput")[1]


@pytest.mark.parametrize("queue", [" mail", "mail\n", "'mail'", "mail,default"])
def test_a_printed_queue_selects_that_queue_and_no_similar_one(queue):
    job_id = dead_letter_id(queue=queue)
    printed = re.split(r"  +", run_jobs_command("list")[1].splitlines()[1])[2]
    ready_job(queue="mail")

    assert listed_ids(f"--queue={printed}") == [str(job_id)]


@pytest.mark.parametrize("action", ["list", "pause"])
def test_an_unknown_queue_gets_a_warning_because_it_may_be_made_from_data(action, caplog):
    assert run_jobs_command(action, "--queue=tenant-7")[0] == 0
    assert "action=unknown_name kind=queue value=tenant-7" in caplog.text


@pytest.mark.parametrize("action", [each for each in FILTER_ACTIONS if each != "list"])
def test_an_unknown_queue_fails_each_change_of_jobs(action):
    ready_job(queue="newsletter")

    with pytest.raises(CommandError, match=r"queue 'newsleter'\. Did you mean 'newsletter'") as refusal:
        run_jobs_command(action, "--queue=newsleter", "--noinput")

    assert refusal.value.returncode == 2


def test_a_queue_that_only_a_pause_or_a_finished_job_has_is_known():
    operations.pause(queue="tenant-7")
    ready_job(queue="tenant-8", state=JobState.SUCCEEDED)

    assert run_jobs_command("cancel", "--queue=tenant-7", "--noinput")[0] == 0
    assert run_jobs_command("cancel", "--queue=tenant-8", "--noinput")[0] == 0


@pytest.mark.parametrize("lane", ["crn", "crn/acme"])
@pytest.mark.parametrize("action", FILTER_ACTIONS)
def test_an_unknown_limit_fails_each_action(action, lane):
    ready_job(lane="crm/acme")

    with pytest.raises(CommandError, match="has the limit 'crn'") as refusal:
        run_jobs_command(action, "--lane", lane, "--noinput")

    assert refusal.value.returncode == 2


@pytest.mark.parametrize("limit", ["declared", "stored", "removed"])
def test_a_limit_of_the_code_a_worker_or_a_finished_job_is_known_with_any_tenant(limit, monkeypatch):
    monkeypatch.setattr(
        limits, "for_task", lambda task: (Limit(at_once=1, name="declared"),) if task is flow else ()
    )
    declare_limits({"stored": LimitRule(True, LimitNumbers(1))}, set(), using="default")
    ready_job(lane="removed/acme", state=JobState.SUCCEEDED)

    assert listed_ids(f"--lane={limit}/another-tenant") == []


@pytest.mark.parametrize("typed", ["'crm/acme'", " crm\r"])
def test_a_pasted_lane_is_read_like_other_names(typed):
    job = ready_job(lane="crm/acme")

    assert listed_ids(f"--lane={typed}") == [str(job.pk)]


# What is printed.


def test_each_cell_of_a_listed_job_selects_that_job():
    job_id = dead_letter_id("shop.models.Order.DoesNotExist")
    headings, cells = (re.split(r"  +", line) for line in run_jobs_command("list")[1].splitlines())
    row = dict(zip(headings, cells, strict=True))

    assert listed_ids(row["id"]) == [str(job_id)]
    for column in ("name", "queue", "state", "error"):
        assert listed_ids(f"--{column}={row[column]}") == [str(job_id)]


@pytest.mark.parametrize("state", JobState)
def test_each_spelling_of_a_state_is_accepted(state):
    for text in (state.label, state.name.lower(), state.label.replace("-", " ")):
        assert parse_jobs_options(f"--state={text}").state == [state]


@pytest.mark.parametrize("use_tz", [True, False])
@pytest.mark.parametrize("command", ["jobs list", "jobs show {}", "why {}", "status"])
@pytest.mark.parametrize("options", [[], ["--json"]])
def test_each_printed_time_is_accepted_and_says_its_zone(command, options, use_tz, settings):
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Europe/Berlin"
    job = flow.using(run_after=timezone.now() + DAY).enqueue()
    schedules.put("nightly", flow, "0 3 * * *", start=timezone.now() + DAY)

    output = call_backwave_command(*command.format(job.id).split(), *options)[1]
    # A schedule's rule names its zone once, for its times and its bounds.
    printed = PRINTED_TIME.findall(re.sub(r"Europe/Berlin, from \S+ \S+", "", output))

    assert printed or command == "why {}"
    for text in printed:
        in_berlin = parse_jobs_options(f"--enqueued-before={text}").enqueued_before
        with timezone.override("Asia/Tokyo"), pytest.MonkeyPatch.context() as patch:
            patch.setattr("django.conf.settings.TIME_ZONE", "Asia/Tokyo")
            assert parse_jobs_options(f"--enqueued-before={text}").enqueued_before == in_berlin, text


@pytest.mark.parametrize("use_tz", [True, False])
@pytest.mark.parametrize("options", [[], ["--json"]])
def test_a_printed_time_in_the_repeated_hour_selects_only_earlier_jobs(options, use_tz, settings):
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Europe/Berlin"
    earlier, job, _ = (ready_job(enqueued_at=REPEATED + timedelta(minutes=n)) for n in (-40, 0, 10))

    printed = PRINTED_TIME.findall(run_jobs_command("list", job.pk, *options)[1])[0]

    assert listed_ids("--enqueued-before", printed) == [str(earlier.pk)]


@pytest.mark.parametrize("use_tz", [True, False])
@pytest.mark.parametrize("typed", ["2026-10-25 02:30", "2026-03-29 02:30"])
def test_a_local_time_that_is_repeated_or_skipped_is_refused_with_both_readings(typed, use_tz, settings):
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Europe/Berlin"

    with pytest.raises(CommandError, match=r"Write \S+T00:30:00\+00:00 or \S+T01:30:00\+00:00"):
        run_jobs_command("list", "--enqueued-before", typed)


def test_a_date_is_accepted_where_clocks_change_at_midnight(settings):
    settings.TIME_ZONE = "America/Santiago"

    assert parse_jobs_options("--enqueued-before=2026-09-06").enqueued_before == datetime(
        2026, 9, 6, 4, tzinfo=UTC
    )


@pytest.mark.parametrize("name", COMMANDS)
@pytest.mark.parametrize(
    ("text", "seconds"), [(format_duration(330), 330), ("12.5 s", 12.5), ("1,200 s", 1200), ("1 h", 3600)]
)
def test_each_option_for_a_duration_accepts_a_printed_one(name, text, seconds):
    for option in options_of(load_command(name)):
        if unit := {"S": 1, "D": 86_400}.get(option.metavar):
            assert option.type(text) * unit == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["1,5 s", "5 m", "-5 min", "5 min ago", "1 h 5", "1.2.3 s"])
def test_a_duration_that_could_be_misread_is_refused(text):
    with pytest.raises(CommandError, match="must be a number of seconds"):
        call_backwave_command("status", f"--max-due-age={text}")


# Phases.


def fail(context):
    raise ConnectionError


@pytest.fixture
def id_by_phase(plain_workflow):  # noqa: F811
    def snooze(context):
        raise Snooze(3600)

    ids = {}
    for phase, code in {
        "sleeping": lambda context: context.sleep("pause", 14 * DAY),
        "awaiting-event": lambda context: context.receive("approved", timeout=DAY),
        "snoozed": snooze,
        "retrying": fail,
    }.items():
        plain_workflow.start(code, limit=1)
        ids[phase] = plain_workflow.result.id
    Job.objects.filter(pk=ids["sleeping"]).update(failures=1)  # an earlier step has needed a retry
    return ids | {"scheduled": flow.using(run_after=DAY).enqueue().id, "due": flow.enqueue().id}


def test_list_shows_each_phase_and_selects_by_it(id_by_phase):
    assert {job["phase"]: job["id"] for job in listed_jobs()} == id_by_phase
    for phase in DETAILED_PHASES:
        assert listed_ids("--state", phase) == [id_by_phase[phase]]


def test_phases_and_states_can_be_combined(id_by_phase):
    dead = str(dead_letter_id(queue="mail"))

    assert set(listed_ids("--state=dead-lettered,retrying")) == {dead, id_by_phase["retrying"]}
    assert set(listed_ids("--state=ready,retrying")) == set(id_by_phase.values())


def test_run_now_for_retries_leaves_all_other_jobs_alone(id_by_phase):
    before = dict(Job.objects.values_list("pk", "due_at"))

    run_jobs_command("run-now", "--name", flow.job_name, "--state=retrying", "--noinput")

    changed = [str(pk) for pk, due_at in Job.objects.values_list("pk", "due_at") if due_at != before[pk]]
    assert changed == [id_by_phase["retrying"]]


def test_the_question_of_run_now_tells_sleeping_jobs_from_retries(id_by_phase):
    wakes_at = Job.objects.get(pk=id_by_phase["sleeping"]).due_at

    text = run_jobs_command("run-now", "--name", flow.job_name, "--noinput")[1]

    assert f"1 sleeping, due {wakes_at:%Y-%m-%d %H:%M:%S} UTC: the sleep ends early" in text
    assert re.findall(r"^  1 (\S+), due", text, re.MULTILINE) == list(DETAILED_PHASES)
    assert "use --state retrying" in text


@pytest.mark.parametrize("selection", ["--state=retrying", "--queue=default"])
def test_a_retry_that_has_begun_to_sleep_since_the_question_is_spared(selection, plain_workflow, monkeypatch):  # noqa: F811
    def answer_after_the_retry():
        operations.run_now([plain_workflow.result.id])
        plain_workflow.deploy(lambda context: context.sleep("pause", 14 * DAY))
        plain_workflow.run(limit=1)
        return "yes"

    plain_workflow.start(fail, limit=1)
    monkeypatch.setattr("builtins.input", answer_after_the_retry)

    assert "no longer matching: 1" in run_jobs_command("run-now", selection)[1]
    assert listed_ids("--state=sleeping") == [plain_workflow.result.id]


@pytest.fixture(params=["due", "retrying", "waiting"])
def requeued_sleeper(request, plain_workflow):  # noqa: F811
    """A job that was requeued during its sleep, and whose handler has not reached the sleep again."""
    plain_workflow.start(lambda context: context.sleep("pause", 14 * DAY), limit=1)
    operations.cancel([plain_workflow.result.id])
    operations.requeue([plain_workflow.result.id])
    if request.param == "retrying":
        plain_workflow.deploy(fail)
        plain_workflow.run(limit=1)
    elif request.param == "waiting":
        Job.objects.update(state=JobState.WAITING, lane="crm/")
    return plain_workflow.result.id


def test_a_requeued_job_is_listed_as_sleeping_until_its_sleep_is_over(requeued_sleeper):
    assert [job["phase"] for job in listed_jobs()] == ["sleeping"]
    assert listed_ids("--state=sleeping") == [requeued_sleeper]


def test_run_now_for_retries_and_due_jobs_spares_the_sleep_of_a_requeued_job(requeued_sleeper):
    until = Mark.objects.get().until

    run_jobs_command("run-now", "--state=retrying,due", "--noinput")

    assert Mark.objects.get().until == until


def test_run_now_says_that_it_ends_the_sleep_of_a_requeued_job(requeued_sleeper):
    until = Mark.objects.get().until

    text = run_jobs_command("run-now", "--name", flow.job_name, "--noinput")[1]

    assert f"1 sleeping, due {until:%Y-%m-%d %H:%M:%S} UTC" in text
    assert Mark.objects.get().until < until


def test_a_job_that_fails_after_its_sleep_is_over_is_retrying(plain_workflow):  # noqa: F811
    plain_workflow.start(lambda context: context.sleep("pause", 14 * DAY), limit=1)
    operations.run_now([plain_workflow.result.id])
    plain_workflow.deploy(fail)
    plain_workflow.run(limit=1)

    assert listed_ids("--state=retrying") == [plain_workflow.result.id]
