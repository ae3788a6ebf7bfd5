"""Status, doctor and prune for each shard."""

import io
import json

import pytest
from django.core.management import CommandError, call_command
from django.utils import timezone

from django_backwave import on_shard, schedules
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.integration.shards.jobs import report_shard
from tests.integration.shards.support import ALIASES, SHARDED

pytestmark = [*SHARDED]


def call_and_capture(*arguments):
    out, errors, code = io.StringIO(), io.StringIO(), 0
    try:
        call_command(*arguments, stdout=out, stderr=errors)
    except SystemExit as end:
        code = end.code
    return code, out.getvalue(), errors.getvalue()


def test_the_status_has_each_shard_and_the_worst_exit_code():
    report_shard.using(database="us").enqueue()

    code, text, _ = call_and_capture("backwave_status", "--shard", "all", "--json", "--max-due", "0")
    found = json.loads(text)["shards"]

    assert (code, list(found)) == (1, ["default", *ALIASES])
    assert [alias for alias, its in found.items() if its["problems"]] == ["us"]
    assert call_and_capture("backwave_status", "--shard", " eu, asia", "--max-due", "0")[0] == 0
    assert call_and_capture("backwave_status", "--max-due", "0")[2].startswith("us: ")
    assert call_and_capture("backwave_status")[1].startswith("The tables are of 'default'; --shard all")


def test_the_doctor_examines_each_shard():
    result = report_shard.using(database="asia").enqueue()
    Job.objects.using("asia").filter(pk=result.id).update(name="gone")

    code, text, _ = call_and_capture("backwave_doctor", "--shard", "eu", "--shard", "asia", "--json")
    found = {alias: "gone" in json.dumps(its) for alias, its in json.loads(text)["shards"].items()}

    assert (code > 0, found) == (True, {"eu": False, "asia": True})


@pytest.mark.only_on("postgres", "mysql")
def test_doctor_continues_with_other_shards_after_an_unreachable_one(shards):
    with shards.last_away():
        code, text, errors = call_and_capture("backwave_doctor", "--shard", "africa,eu")

    assert (code, errors.startswith("africa: "), "== eu\n" in text) == (3, True, True)


@pytest.mark.only_on("postgres", "mysql")
def test_unreachable_shard_is_reported_only_as_an_outage(shards):
    away = "africa: The database does not answer."
    assert "ok: other-databases" in call_and_capture("backwave_doctor", "--verbosity", "2")[1]
    with shards.last_away():
        code, text, _ = call_and_capture("backwave_doctor", "--json")
        plain, alarm = (
            call_and_capture("backwave_status"),
            call_and_capture("backwave_status", "--max-due-age", "60"),
        )

    [found] = [each for each in json.loads(text)["checks"] if "africa" in each["text"]]
    assert (code, found["check"], found["text"]) == (1, "other-databases", away)
    assert "backwave_doctor --database africa" in found["remedy"]
    assert (plain[0], away in plain[1], alarm[0], away in alarm[2]) == (0, True, 1, True)


@pytest.mark.only_on("postgres", "mysql")
def test_doctor_reports_an_unresponsive_shard(shards):
    call_and_capture("backwave_status")  # the shard has only just answered
    with shards.last_silent():
        code, text, _ = call_and_capture("backwave_doctor", "--json", "--timeout", "1")

    found = [each["check"] for each in json.loads(text)["checks"] if "africa" in each["text"]]
    assert (code, found) == (1, ["other-databases"])


@pytest.mark.parametrize("command", [["backwave_status", "--max-dead", "0"], ["backwave_doctor"]])
def test_a_dead_letter_of_a_shard_is_named(command):
    result = report_shard.using(database="us").enqueue()
    Job.objects.using("us").update(state=JobState.DEAD_LETTERED.value, finished_at=timezone.now())

    assert f"Ask backwave_why --database us about {result.id}." in call_and_capture(*command)[1]


def test_why_says_how_to_ask_about_a_schedule_of_another_shard():
    with on_shard("us"):
        schedules.put("digest", report_shard, "@daily")

    text = call_and_capture("backwave_why", "--schedule", "digest")[1]

    assert ("--shard all" in text, "--database" in text) == (True, True)
    assert "digest" in call_and_capture("backwave_status", "--shard", "all")[1].partition("== us")[2]
    assert "next time" in call_and_capture("backwave_why", "--schedule", "digest", "--database", "us")[1]


def test_a_prune_says_where_it_has_pruned():
    for alias in ("eu", "us"):
        report_shard.using(database=alias).enqueue()
    run_jobs()

    assert "Only in 'default'" in call_and_capture("backwave_prune", "--done-days", "0")[1]
    assert (
        call_and_capture("backwave_prune", "--done-days", "0", "--shard", "all")[1].count("Deleted 1 job.")
        == 2
    )


@pytest.mark.parametrize("command", ["worker", "status", "doctor", "prune"])
@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (("--shard", "EU"), "There is no shard 'EU'. There are: default, eu"),
        (("--shard", ""), "There is no shard ''"),
        (("--shard", "all", "--database", "eu"), "--database"),
    ],
)
def test_a_wrong_shard_is_refused(command, arguments, told):
    with pytest.raises(CommandError, match=told):
        call_and_capture(f"backwave_{command}", *arguments)


def test_a_worker_refuses_an_alias_that_leads_to_another_database_than_its_shard():
    with pytest.raises(CommandError, match="does not lead to the shard 'eu'"):
        call_and_capture("backwave_worker", "--shard", "eu", "--database", "us", "--drain")
    with pytest.raises(CommandError, match="Write --shard us"):
        call_and_capture("backwave_worker", "--database", "us", "--drain")


def test_the_jobs_command_finds_the_shard_of_an_id_and_needs_one_for_a_filter():
    result = report_shard.using(database="us").enqueue()

    with pytest.raises(CommandError, match="Add --database"):
        call_and_capture("backwave_jobs", "cancel", "--state", "ready", "--noinput")
    assert result.id in call_and_capture("backwave_jobs", "list", "--database", "us")[1]
    assert result.id in call_and_capture("backwave_jobs", "list", result.id)[1]
    assert call_and_capture("backwave_jobs", "cancel", result.id)[:2] == (0, f"{result.id}: cancelled\n")
    assert f"requeue {result.id} --database us" in call_and_capture("backwave_jobs", "show", result.id)[1]


def test_a_name_that_only_another_shards_jobs_have_is_known():
    report_shard.using(database="asia").enqueue()
    Job.objects.using("asia").update(name="gone")

    assert call_and_capture("backwave_jobs", "cancel", "--name=gone", "--database=eu", "--noinput")[0] == 0


@pytest.mark.parametrize("command", ["backwave_doctor", "backwave_prune", "backwave_status"])
def test_verbosity_0_prints_no_headings(command):
    assert call_and_capture(command, "--shard=eu,asia", "--verbosity=0")[1:] == ("", "")


def test_a_finding_at_verbosity_0_names_its_shard():
    report_shard.using(database="asia").enqueue()
    Job.objects.using("asia").update(name="gone")

    assert call_and_capture("backwave_doctor", "--shard=eu,asia", "--verbosity=0")[1].startswith("asia: ")
