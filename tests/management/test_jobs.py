"""``backwave_jobs``, and the remedies that name it."""

import json
import shlex
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.utils import timezone

from django_backwave import JobState, operations, why
from django_backwave.base.ids import new_id
from django_backwave.models import Action, Job, Pause
from tests.monitoring.support import dead_letter_id
from tests.store.latches.support import FATAL, enqueue_job, finish_job, sweep
from tests.support.commands import call_backwave_command
from tests.support.factories import ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]


def run(*arguments):
    return call_backwave_command("jobs", *map(str, arguments))


def run_for_json(*arguments):
    out = StringIO()
    call_command("backwave_jobs", *map(str, arguments), "--json", stdout=out, stderr=StringIO())
    return json.loads(out.getvalue())


def state_of(job_id):
    return Job.objects.get(pk=job_id).job_state


def test_list_shows_the_newest_matching_jobs_and_says_if_there_are_more():
    _, second, third = (dead_letter_id("Declined", queue="mail") for _ in range(3))
    dead_letter_id("Timeout", queue="mail")
    ready_job(queue="mail")

    found = run_for_json("list", "--state", "dead-lettered,quarantined", "--error", "Declined", "--limit", 2)

    assert ([job["id"] for job in found["jobs"]], found["more"]) == ([str(third), str(second)], True)
    assert (found["jobs"][0]["state"], found["jobs"][0]["error"]) == ("dead_lettered", "Declined")
    assert len(run("list")[1].splitlines()) == 6
    assert run("list", "--queue", "other") == (0, "No job matches.\n")


def test_list_filters_by_tag_and_time():
    tagged = ready_job(tags=(("customer", "7"),))
    ready_job(tags=(("", "vip"),))

    assert [job["id"] for job in run_for_json("list", "--tag", "customer=7")["jobs"]] == [str(tagged.pk)]
    assert len(run_for_json("list", "--tag", "vip", "--enqueued-before", "2026-03-03")["jobs"]) == 1
    assert run_for_json("list", "--enqueued-before", "2026-03-01T12:30+01:00")["jobs"] == []


@pytest.mark.parametrize("action", ["list", "show"])
@pytest.mark.parametrize("options", [[], ["--json"]])
def test_no_argument_key_or_error_message_is_shown(action, options):
    job_id = dead_letter_id(payload='{"args":["s3cret"],"kwargs":{}}')
    Job.objects.update(key="s3cret", cause="s3cret")

    code, text = run(action, job_id, *options)

    assert (code, str(job_id) in text, "ValueError" in text, "s3cret" in text) == (0, True, True, False)


@pytest.mark.parametrize("action", ["list", "show", "cancel", "requeue", "discard", "run-now"])
def test_an_unknown_id_exits_with_1(action):
    code, text = run(action, new_id())

    assert (code, "not found" in text or "has no job with this id" in text) == (1, True)


def test_a_named_job_that_is_not_changed_exits_with_1_and_the_others_are_changed():
    dead, ready = dead_letter_id(), ready_job().pk

    code, text = run("requeue", dead, ready, "--actor", "ana")

    assert (code, state_of(dead)) == (1, JobState.READY)
    assert text.splitlines() == [f"{dead}: requeued", f"{ready}: not requeueable, so nothing was changed"]
    assert list(Action.objects.values_list("actor", "verb", "job_id")) == [("ana", "requeue", dead)]


def test_the_default_actor_is_the_user_of_the_shell(monkeypatch):
    monkeypatch.setenv("LOGNAME", "ben")

    assert run("cancel", ready_job().pk)[0] == 0
    assert Action.objects.get().actor.startswith("ben@")


@pytest.mark.parametrize("by_id", [True, False])
def test_run_now_makes_a_job_due(by_id):
    later = timezone.now() + timedelta(days=30)
    job = ready_job(due_at=later)

    assert run("run-now", *([job.pk] if by_id else ["--queue", "default", "--noinput"]))[0] == 0
    assert Job.objects.get().due_at < later


@pytest.mark.parametrize(("options", "failures"), [([], 0), (["--keep-failures"], 1)])
def test_requeue_resets_the_failures_unless_they_are_kept(options, failures):
    dead_letter_id()

    found = run_for_json("requeue", "--error", "ValueError", "--noinput", *options)

    assert (found["counts"], Job.objects.get().failures) == ({"requeued": 1}, failures)


@pytest.mark.parametrize(
    ("options", "says", "is_cancelled"),
    [([], "1 job after them will be cancelled too.", True), (["--done"], "get no output", False)],
)
def test_discard_says_what_becomes_of_the_children(options, says, is_cancelled):
    child = enqueue_job(parent := enqueue_job())
    finish_job(parent, FATAL)

    code, text = run("discard", "--state", "dead-lettered", "--noinput", "--note", "Paid in cash", *options)
    sweep()

    assert (code, text.startswith("1 job will be discarded."), says in text) == (0, True, True)
    assert (state_of(child.id) is JobState.CANCELLED) == is_cancelled
    assert "Paid in cash" in str(Action.objects.values().get(job_id=parent.id))


@pytest.mark.parametrize("action", ["cancel", "discard"])
def test_a_change_by_id_reports_the_descendants_that_it_cancels(action):
    first, second = enqueue_job(), enqueue_job()
    for parent in (first, second):
        enqueue_job(enqueue_job(parent))
        if action == "discard":
            finish_job(parent, FATAL)

    assert run(action, first.id)[1].splitlines()[1:] == ["2 jobs after them will be cancelled too."]
    assert run_for_json(action, second.id)["cancelled_descendants"] == {"number": 2, "exact": True}
    sweep()
    assert Job.objects.filter(state=JobState.CANCELLED).count() == 6


def test_a_job_that_was_done_by_hand_cancels_no_descendants():
    enqueue_job(parent := enqueue_job())
    finish_job(parent, FATAL)

    assert run("discard", parent.id, "--done") == (
        0,
        f"{parent.id}: discarded\n1 job after them can run without them, and get no output from them.\n",
    )


def test_a_change_by_filter_does_not_count_the_jobs_that_it_leaves_alone():
    expired, _ = dead_letter_id(), dead_letter_id()
    Job.objects.filter(pk=expired).update(expires_at=Job.objects.get(pk=expired).enqueued_at)
    for _ in range(3):
        enqueue_job(sequence="customer:7", queue_name="mail")
    requeue = ("requeue", "--state", "dead-lettered", "--noinput")

    assert run(*requeue)[1].splitlines() == ["1 job will be requeued.", "requeued: 1", "expired: 1"]
    assert run(*requeue)[1].splitlines() == ["No job that matches can be requeued.", "expired: 1"]
    assert run("run-now", "--queue", "mail", "--noinput")[1].startswith("1 job will be made due now.")


def test_a_change_by_filter_acts_only_on_the_jobs_that_it_counted(monkeypatch):
    stays, leaves = ready_job(queue="mail").pk, ready_job(queue="mail").pk
    entered = []

    def answer_while_the_queue_moves():
        entered.append(ready_job(queue="mail").pk)
        operations.change([leaves], queue="other")
        return "yes"

    monkeypatch.setattr("builtins.input", answer_while_the_queue_moves)

    code, text = run("cancel", "--queue", "mail")

    assert (code, text.splitlines()[0]) == (0, "2 jobs will be cancelled.")
    assert ("cancelled: 1" in text, "no longer matching: 1" in text) == (True, True)
    assert list(map(state_of, [stays, leaves, *entered])) == [JobState.CANCELLED, *[JobState.READY] * 2]


@pytest.mark.parametrize("typed", ["no\n", "\n", ""])
def test_nothing_is_changed_without_a_yes(typed, monkeypatch):
    job = ready_job()
    monkeypatch.setattr("sys.stdin", StringIO(typed))

    with pytest.raises(CommandError, match="Nothing was changed") as refusal:
        run("cancel", "--queue", "default")

    assert (refusal.value.returncode, state_of(job.pk)) == (1, JobState.READY)


def test_a_filter_that_matches_nothing_asks_nothing():
    ready_job()

    assert run("requeue", "--queue", "default") == (0, "No job that matches can be requeued.\n")


def test_pause_and_resume_exit_with_1_if_they_change_nothing():
    assert run("pause", "--queue", "default", "--actor", "ana") == (0, "Queue default: paused\n")
    assert Pause.objects.get().actor == "ana"
    assert [run(action, "--queue", "default")[0] for action in ("pause", "resume", "resume")] == [1, 0, 1]


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ("cancel", "needs ids, or at least one filter"),
        ("cancel --queue= --noinput", "queue"),
        ("cancel --queue default --limit 1 --noinput", "takes no --limit"),
        ("cancel --queue other --queue default --noinput", "only once"),
        ("cancel {id} --queue default", "ids or filters"),
        ("cancel {id} --done", "takes no --done"),
        ("cancel {id} --actor=", "--actor needs a name"),
        ("cancel {id} --database nowhere", "no database 'nowhere'"),
        ("cancel 12", "one full job id"),
        ("cancel --state failed", "dead-lettered"),
        ("cancel --enqueued-before yesterday", "such as 2027-01-31"),
        ("discard --state ready", "no other job can be discarded"),
        ("show", "one job's id"),
        ("pause", "either --queue or --name"),
        ("pause --queue default --state ready", "takes no --state"),
        ("pause --queue default,mail", "takes one queue"),
        ("pause --name no.such.job", "no.such.job"),
    ],
)
def test_wrong_options_are_refused_and_change_nothing(arguments, says):
    job = ready_job()

    with pytest.raises(CommandError, match=says):
        run(*arguments.format(id=job.pk).split())

    assert (state_of(job.pk), Action.objects.count()) == (JobState.READY, 0)


def run_remedy(remedy):
    return run(*shlex.split(remedy.partition("manage.py backwave_jobs ")[2]))


def test_the_commands_in_the_remedies_of_why_can_be_pasted():
    job_id = dead_letter_id(queue="-my queue")
    operations.pause(queue="-my queue")

    assert run_remedy(why(job_id).reasons[0].remedy) == (0, f"{job_id}: requeued\n")
    assert run_remedy(why(job_id).reasons[0].remedy) == (0, "Queue -my queue: resumed\n")


def test_the_remedy_for_a_child_requeues_its_failed_parent():
    child = enqueue_job(parent := enqueue_job())
    finish_job(parent, FATAL)

    assert run_remedy(why(child).reasons[0].remedy) == (0, f"{parent.id}: requeued\n")


def test_the_doctor_names_the_command_for_dead_letters():
    assert "backwave_jobs" not in call_backwave_command("doctor")[1]

    dead_letter_id(now=None)

    assert "backwave_jobs" in call_backwave_command("doctor")[1]
