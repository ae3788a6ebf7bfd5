"""The system checks and the worker point out secrets that are stored as plain text."""

import logging
from importlib import import_module

import pytest

from django_backwave import Secret
from django_backwave.checks import check_handlers
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.integration.personal_data.support import MARKER, use_keys

pytestmark = pytest.mark.django_db

HEADER = """
from dataclasses import dataclass
from typing import Annotated
import pydantic
from django_backwave import Secret, job

type Token = Annotated[str, Secret]

@dataclass
class Login:
    password: Annotated[str, Secret]

class Account(pydantic.BaseModel):
    password: Annotated[str, Secret]
"""


@pytest.fixture
def define(write_module):
    return lambda parameters: (
        import_module(write_module(f"{HEADER}\n@job\ndef handler({parameters}): ...")).handler
    )


def reported_levels():
    return {each.id[-4:]: each.level for each in check_handlers() if each.id[-4:] in ("W045", "I002")}


@pytest.mark.parametrize(
    ("parameters", "expected"),
    [
        ("token: Annotated[str, Secret]", {"W045": logging.ERROR}),
        ("token: 'list[Annotated[str, 1, Secret(\"\")]] | None'", {"W045": logging.ERROR}),
        ("token: Token", {"W045": logging.ERROR}),
        ("login: Login", {"W045": logging.ERROR}),
        ("account: Account", {"W045": logging.ERROR}),
        ("token=Secret('')", {"I002": logging.ERROR}),
        ("*, token: str = Secret('')", {"I002": logging.ERROR}),
        ("token: Secret | None = Secret('')", {}),
        ("token: Annotated[Secret, Secret]", {}),
        ("name: Annotated[str, 'Secret'] = ''", {}),
    ],
)
def test_check_reports_a_parameter_that_only_seems_to_be_encrypted(define, parameters, expected):
    define(parameters)

    assert reported_levels() == expected


def test_check_reports_it_without_keys_too(define, settings):
    use_keys(settings)
    define("token: Token")

    assert reported_levels() == {"W045": logging.ERROR}


def test_string_for_annotated_str_stays_a_string(define):
    assert define("token: Annotated[str, Secret]").enqueue("text").args == ["text"]


def test_plain_text_for_a_secret_parameter_is_logged_once_for_each_handler(define, caplog):
    caplog.set_level(logging.INFO, "django_backwave.worker")
    encrypted, *others = [define("name: str, tokens: list[Secret]") for _ in range(3)]
    encrypted.enqueue("ana", [Secret(MARKER)])
    for task in others * 2:
        payload = {"args": ["ana", [MARKER]], "kwargs": {}}
        Job.objects.filter(pk=task.enqueue("ana", []).id).update(payload=payload)

    run_jobs()

    records = [each for each in caplog.records if getattr(each, "action", "") == "unencrypted_secret"]
    assert [(each.levelno, *each.args) for each in records] == [
        (logging.INFO, each.job_name) for each in others
    ]
    assert MARKER not in caplog.text
