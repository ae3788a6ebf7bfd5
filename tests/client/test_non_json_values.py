"""Values that are no JSON: an output is converted or ends its job, an argument of a plain task is refused."""

from __future__ import annotations

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from unittest.mock import Mock
from uuid import UUID

import pytest
from django.http import QueryDict
from django.utils import translation
from django.utils.functional import SimpleLazyObject
from django.utils.translation import gettext_lazy

from django_backwave import JobState
from django_backwave.exceptions import InvalidArguments, InvalidJob, InvalidOutput
from django_backwave.logs import warn_once
from django_backwave.models import Job, Mark
from django_backwave.testing import run_jobs
from tests.client import returning_handlers

pytestmark = pytest.mark.django_db

CONVERTED = {
    "datetime": (datetime(2026, 3, 1, 12, 30, 5, 123456, UTC), "2026-03-01T12:30:05.123Z"),
    "date": (date(2026, 3, 1), "2026-03-01"),
    "time": (time(12, 30), "12:30:00"),
    "timedelta": (timedelta(days=1, minutes=5), "P1DT00H05M00S"),
    "Decimal": (Decimal("19.90"), "19.90"),
    "UUID": (UUID(int=7), "00000000-0000-0000-0000-000000000007"),
    "translation": (gettext_lazy("Yes"), "Yes"),
    "lazy string": (SimpleLazyObject(lambda: "late"), "late"),
    "lazy number": (SimpleLazyObject(lambda: 7), 7),
    "lazy boolean": (SimpleLazyObject(lambda: True), True),
    "lazy key": ({SimpleLazyObject(lambda: "a"): 1}, {"a": 1}),
    "keys": ({7: 1, None: 2, date(2026, 3, 1): 3}, {"7": 1, "null": 2, "2026-03-01": 3}),
}
UNSTORABLE = {
    "Unsupported type set ({1})": {1},
    "Time of day with a time zone": time(1, tzinfo=UTC),
    "Dict keys that become the same string": {1: "a", "1": "b"},
    "more than 1,048,576": "x" * 2**20,
    "division by zero": SimpleLazyObject(lambda: 1 / 0),
}


@pytest.fixture
def work(monkeypatch):
    monkeypatch.setattr(returning_handlers, "work", Mock())
    return returning_handlers.work


@pytest.mark.parametrize("kind", CONVERTED)
def test_dates_decimals_uuids_and_lazy_values_in_an_output_are_converted_to_json(work, kind):
    value, stored = CONVERTED[kind]
    work.return_value = {"in": [value]}
    returning_handlers.plain.enqueue()

    [run] = run_jobs()

    assert (run.result.state, run.result.output) == (JobState.SUCCEEDED, {"in": [stored]})


@pytest.mark.parametrize("handler", ["plain", "async_handler", "atomic", "block", "marked"])
@pytest.mark.parametrize("told", UNSTORABLE)
def test_unstorable_output_dead_letters_the_job_without_a_retry(work, handler, told):
    work.return_value = [UNSTORABLE[told]]
    getattr(returning_handlers, handler).enqueue()

    [run] = run_jobs(raise_errors=False)

    assert (run.result.state, type(run.error), work.call_count) == (JobState.DEAD_LETTERED, InvalidOutput, 1)
    assert told in str(run.error)


def test_context_once_result_is_converted_to_json(work):
    work.return_value = Decimal("19.90")
    returning_handlers.marked.enqueue()
    run_jobs()

    assert Mark.objects.get().result == "19.90"


def in_german(context):
    return translation.override("de")


@pytest.mark.parametrize("handler", ["plain", "async_handler", "atomic", "block"])
def test_a_lazy_string_is_in_the_language_that_a_hook_has_set(work, settings, handler):
    settings.BACKWAVE = {"AROUND": [f"{__name__}.in_german"]}
    work.return_value = [gettext_lazy("Yes")]
    getattr(returning_handlers, handler).enqueue()

    assert run_jobs()[0].result.output == ["Ja"]


@pytest.mark.parametrize("kind", CONVERTED)
def test_an_argument_of_a_plain_task_is_never_converted(kind):
    with pytest.raises(InvalidArguments, match=r"in args\[0\] of .*isoformat.*total_seconds.*lazy string"):
        returning_handlers.plain.with_checked(json_only=True).enqueue(CONVERTED[kind][0])


def test_query_dict_argument_with_repeated_keys_is_refused():
    with pytest.raises(InvalidArguments, match=r"Unsupported type QueryDict .*repeated key.*lists"):
        returning_handlers.plain.enqueue({"form": QueryDict("size=S&size=M")})

    assert not Job.objects.exists()


@pytest.mark.parametrize(
    ("value", "stored"),
    [(QueryDict("size=S"), {"size": "S"}), (bytearray(b"ab"), [97, 98]), (memoryview(b"ab"), [97, 98])],
    ids=["QueryDict", "bytearray", "memoryview"],
)
def test_an_argument_that_only_changes_its_type_gets_a_warning(value, stored, caplog):
    warn_once.cache_clear()

    assert returning_handlers.plain.enqueue(value).args == [stored]
    assert f"action=value_converted type={type(value).__name__}" in caplog.text


def test_a_lazy_container_is_copied():
    assert returning_handlers.plain.enqueue(SimpleLazyObject(lambda: {"a": [1]})).args == [{"a": [1]}]


def test_a_lazy_key_is_refused():
    with pytest.raises(InvalidJob, match="SimpleLazyObject"):
        returning_handlers.plain.using(key=SimpleLazyObject(lambda: "k")).enqueue()
