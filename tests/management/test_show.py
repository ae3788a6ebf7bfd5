"""``backwave_jobs show``: a job's attempts, and with ``--payload`` what they have stored."""

import json

import pytest
from django.core.management import CommandError

from django_backwave.base.ids import new_id
from django_backwave.client.arguments.type_tags import TYPED
from django_backwave.core import celery
from django_backwave.core.bounds import KEPT_ATTEMPTS
from django_backwave.core.outcome import DIED_OF_SIGNAL_MESSAGE
from django_backwave.core.text.jsontext import SECRET_TAG
from django_backwave.models import Attempt, Job, Log
from django_backwave.models.fields import EncodedJSON
from django_backwave.store.maintenance.expire import expire_dead_worker
from tests.monitoring.support import dead_letter_id
from tests.support.commands import call_backwave_command
from tests.support.factories import NOW, WORKER, claimed_job, ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]

text_or_json = pytest.mark.parametrize("form", [[], ["--json"]], ids=["text", "json"])


def show(job_id, *options):
    code, text = call_backwave_command("jobs", "show", str(job_id), *options)
    assert code == 0
    return text


def failed_job_id(*, suffix=""):
    """Return a dead letter in which each private text begins with "private"."""
    job_id = dead_letter_id("Declined", payload=json.dumps({"args": [f"private-7{suffix}"], "kwargs": {}}))
    Job.objects.update(cause=f"private cause{suffix}")
    Attempt.objects.update(message=f"private message{suffix}", traceback=f"private traceback{suffix}")
    Log.objects.create(id=new_id(), job_id=job_id, attempt=1, start_number=1, text=f"private log{suffix}\n")
    return job_id


def test_each_attempt_is_listed_with_its_outcome_and_error_class():
    job = claimed_job()
    Job.objects.update(attempt=3)
    for number, outcome, error in [(1, "failed", "shop.Order.DoesNotExist"), (2, "snoozed", "")]:
        Attempt.objects.create(
            job_id=job.job_id, number=number, finished_at=NOW, outcome=outcome, error_class=error
        )

    attempts = json.loads(show(job.job_id, "--json"))["attempts"]

    assert [(each["attempt"], each["outcome"], each["error"]) for each in attempts] == [
        (1, "failed", "Order.DoesNotExist"),
        (2, "snoozed", None),
        (3, "running", None),
    ]
    assert "1 failed Order.DoesNotExist" in " ".join(show(job.job_id).split())


@text_or_json
def test_nothing_private_is_shown_without_payload(form):
    assert "private" not in show(failed_job_id(), *form)


@text_or_json
def test_payload_adds_arguments_cause_message_traceback_and_log(form):
    text = show(failed_job_id(), "--payload", *form)

    for part in ("private-7", "private cause", "private message", "private traceback", "private log"):
        assert part in text


@text_or_json
def test_stored_text_cannot_control_the_terminal(form):
    controls = "\x1b]0;title\x07\x9b2J\r\x08\x7f\u202e"
    job_id = failed_job_id(suffix=controls)
    Attempt.objects.update(worker=controls, error_class=controls)

    assert show(job_id, "--payload", *form).replace("\n", "").isprintable()


@text_or_json
def test_payload_masks_a_secret_of_a_job_whose_handler_is_gone(form):
    payload = {"args": [], "kwargs": [TYPED, {"cards": [{SECRET_TAG: "ciphertext"}]}]}
    job = ready_job(name="gone.charge", payload=json.dumps(payload))

    text = show(job.pk, "--payload", *form)

    assert "charge(cards=[Secret(" in text
    assert "ciphertext" not in text


@pytest.mark.parametrize("payload", ['{"kwargs": {"$secret": "ciphertext"', '["ciphertext"]'])
def test_damaged_payload_is_not_printed(payload):
    job = ready_job()
    Job.objects.update(payload=EncodedJSON(payload))

    text = show(job.pk, "--payload")

    assert "damaged" in text
    assert "ciphertext" not in text


@text_or_json
def test_celery_task_shows_only_the_reprs_of_its_sender(form):
    call = {"args": "(7, '<hidden>')", "kwargs": "{}", "message": '{"body": "[[7, 4111]]"}'}
    job = ready_job(name="shop.pay", schema=celery.SCHEMA, payload=json.dumps({"args": [], "kwargs": call}))

    text = show(job.pk, "--payload", *form)

    assert "pay(7, '<hidden>')" in text
    assert "7, 4111" not in text


def test_job_without_attempts_says_so():
    assert "No attempt is recorded." in show(ready_job().pk)


def test_trimmed_history_says_that_older_attempts_are_gone():
    job = ready_job()
    Attempt.objects.bulk_create(
        Attempt(job_id=job.pk, number=number, finished_at=NOW, outcome="snoozed")
        for number in range(5, 5 + KEPT_ATTEMPTS)
    )

    assert f"Only the newest {KEPT_ATTEMPTS} attempts are kept." in show(job.pk)


def test_signal_of_an_earlier_attempt_is_shown_without_payload():
    job, death = claimed_job(), f"{DIED_OF_SIGNAL_MESSAGE}SIGBUS"
    expire_dead_worker(WORKER, ordered=False, death=death, jitter=float, using="default", now=NOW)
    Job.objects.update(attempt=2)

    assert show(job.job_id).count("SIGBUS") == 1


def test_other_actions_refuse_payload():
    with pytest.raises(CommandError, match="list takes no --payload"):
        call_backwave_command("jobs", "list", "--payload")
