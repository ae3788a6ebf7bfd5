"""A backoff whose base is above the default cap warns where it is given."""

import dataclasses

import pytest

from django_backwave import Backoff, job
from django_backwave.amqp import on_message
from django_backwave.exceptions import LikelyMistake
from django_backwave.testing import run_jobs
from tests.docs.conftest import empty_registries  # noqa: F401

pytestmark = [
    pytest.mark.usefixtures("empty_registries"),
    pytest.mark.filterwarnings("error::django_backwave.exceptions.LikelyMistake"),
]

AN_HOUR = Backoff(base=3600)


def call_crm():
    pass


def test_a_job_warns_with_its_name_and_a_remedy():
    with pytest.warns(LikelyMistake, match=r"call_crm has base=3600.*Backoff\(base=3600, cap=3600\)"):
        job(backoff=AN_HOUR)(call_crm)


def test_using_warns():
    with pytest.warns(LikelyMistake, match=r"call_crm.using\(\) has base=3600"):
        job(call_crm).using(backoff=AN_HOUR)


def test_a_message_handler_warns():
    with pytest.warns(LikelyMistake, match=r"@on_message\('payments'\) has base=3600"):
        on_message("payments", backoff=AN_HOUR)


def test_a_backends_default_is_logged_once_for_all_jobs(settings, caplog):
    settings.TASKS = {
        "default": {"BACKEND": "django_backwave.BackWaveBackend", "OPTIONS": {"backoff": AN_HOUR}}
    }

    with pytest.warns(LikelyMistake, match=r"TASKS\['default'\]\['OPTIONS'\] has base=3600"):
        job(name="first")(call_crm)
    with pytest.warns(LikelyMistake):
        job(name="second")(call_crm)

    assert caplog.text.count("kind=base_above_cap") == 1


@pytest.mark.parametrize(
    "backoff", [Backoff(base=300), Backoff(base=3600, cap=3600), Backoff(base=3600, cap=60), lambda *_: 3600]
)
def test_a_base_within_the_cap_or_a_chosen_cap_does_not_warn(backoff):
    assert job(backoff=backoff)(call_crm).backoff is backoff


@pytest.mark.django_db
def test_copies_enqueues_and_attempts_do_not_warn_again():
    with pytest.warns(LikelyMistake):
        task = job(backoff=AN_HOUR)(call_crm)

    dataclasses.replace(task, priority=1).using(priority=2).enqueue()

    assert run_jobs()[0].result.task.backoff == AN_HOUR
