"""Queue names, settings and log values that would mean something else than they seem to."""

import pytest
from django.core.exceptions import ImproperlyConfigured

from django_backwave import conf, enqueue_many, operations
from django_backwave.checks import check_settings
from django_backwave.exceptions import InvalidJob
from django_backwave.logs import get_logger
from django_backwave.models import Pause
from django_backwave.testing import run_jobs
from tests.api.handlers import echo
from tests.support.factories import ready_job

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize("queue", [" mail", "mail\n", "ma\nil", "mail,default"])
def test_queue_name_with_whitespace_or_a_comma_works_without_a_warning(queue, caplog):
    task = echo.using(queue_name=queue)

    task.enqueue(1)
    task.prepare(2).enqueue()
    enqueue_many(task, [((3,), {})])
    operations.change([echo.enqueue(4).id], queue=queue)

    assert caplog.messages == []
    assert [run.outcome for run in run_jobs(queue=queue)] == ["succeeded"] * 4


def test_a_pause_cleans_its_name_and_warns_of_an_unknown_one(caplog):
    ready_job(queue="parcels")

    operations.pause(queue="“parcels” ")
    operations.pause(queue="Parcels")

    assert {pause.target for pause in Pause.objects.all()} == {"parcels", "Parcels"}
    assert caplog.messages == ["action=unknown_name kind=queue value=Parcels: did you mean 'parcels'?"]
    operations.resume(queue="“parcels” ")
    operations.resume(queue="Parcels")
    assert not Pause.objects.exists()


@pytest.mark.parametrize("typed", ["Parcels", " parcels"])
def test_a_filter_that_matches_nothing_names_the_nearest_queue(caplog, typed):
    ready_job(queue="parcels")

    assert not operations.cancel_matching(queue=typed).counts
    assert "did you mean 'parcels'?" in caplog.text


def test_numeric_and_boolean_settings_accept_strings(settings):
    settings.BACKWAVE = {"MAX_PAYLOAD": " 100\n", "LEASE": "7.5", "ALLOW_SEPARATE_TRANSACTION": "False"}

    assert check_settings() == []
    assert (conf.seconds("LEASE"), conf.value("ALLOW_SEPARATE_TRANSACTION")) == (7.5, False)
    echo.enqueue("x")
    with pytest.raises(InvalidJob, match="more than 100"):
        echo.enqueue("x" * 100)


def test_invalid_string_for_a_numeric_setting_fails_the_check_and_the_enqueue(settings):
    settings.BACKWAVE = {"MAX_PAYLOAD": "256 KB", "KEEP_DONE": "7"}

    assert [message.id for message in check_settings()] == ["django_backwave.E002"] * 2
    with pytest.raises(ImproperlyConfigured, match="number of bytes, got '256 KB'"):
        echo.enqueue("x")


@pytest.mark.parametrize(
    ("value", "logged"),
    [
        ("mäil", "mäil"),
        ("my mäil", '"my mäil"'),
        ("a\naction=b", r'"a\naction=b"'),
        ("a\u2028", r'"a\u2028"'),
    ],
)
def test_log_values_with_whitespace_are_quoted_and_escaped(caplog, value, logged):
    get_logger("worker").warning("action=x seconds=%.1f queue=%s: %s", 1, value, "free text")

    assert caplog.messages == [f"action=x seconds=1.0 queue={logged}: free text"]
