"""Each secret that an attempt has seen is masked in what is stored, and in the tracebacks that are logged."""

import logging
from importlib import import_module

import pytest

from django_backwave import Secret, send_event
from django_backwave.base import masking
from django_backwave.compat import tasks_logger
from django_backwave.models import Job, Mark
from django_backwave.testing import run_jobs
from tests.integration.personal_data.support import MARKER, columns_with_marker

pytestmark = [pytest.mark.django_db, pytest.mark.rest]


@pytest.fixture
def define(write_module):
    """A function that defines a job with one parameter, from the lines of its body."""

    def define(*lines):
        header = f"from django_backwave import GiveUp, Secret, job\nCONSTANT = Secret({MARKER!r})\n"
        body = "".join(f"    {line}\n" for line in lines)
        return import_module(write_module(f"{header}@job\ndef handler(value=None):\n{body}")).handler

    return define


def test_result_of_a_step_is_masked(jobs):
    result = jobs.leak_result_of_step.enqueue()
    run_jobs()

    assert "sending Secret(…)" in result.log()
    assert "refused 'Secret(…)'" in Job.objects.get().cause
    assert "refused 'Secret(…)'" in Mark.objects.exclude(error=None).get().error
    assert columns_with_marker() == set()


def test_value_of_an_event_is_masked(jobs):
    result = jobs.leak_value_of_event.enqueue()
    run_jobs()
    send_event(result, "token", Secret(MARKER))
    run_jobs()

    assert "refused 'Secret(…)'" in Job.objects.get().cause
    assert columns_with_marker() == set()


def test_secret_that_is_older_than_the_attempt_is_masked_once_it_is_revealed(define):
    define("raise GiveUp(CONSTANT.reveal())").enqueue()
    run_jobs()

    assert Job.objects.get().cause == "GiveUp: Secret(…)"


def test_next_attempt_does_not_mask_the_text_of_an_earlier_secret(jobs):
    jobs.connect.enqueue(7, MARKER)
    result = jobs.fail.enqueue(MARKER)
    run_jobs()

    assert Job.objects.get(pk=result.id).cause == f"GiveUp: {MARKER}"


def test_string_that_is_compared_with_a_secret_is_not_masked(define):
    define("CONSTANT == value", "raise GiveUp(value)").enqueue("guess")
    run_jobs()

    assert Job.objects.get().cause == "GiveUp: guess"


def test_loop_over_many_secrets_forgets_the_oldest_but_not_the_jobs_own(define, monkeypatch):
    monkeypatch.setattr(masking, "MAX_RECENT_SECRETS", 3)
    handler = define(
        "own = value.reveal()",
        "[Secret(f'token{number}') for number in range(4)]",
        "raise GiveUp(f'{own} token0 token1 token3')",
    )
    handler.enqueue(Secret(MARKER))
    run_jobs()

    assert Job.objects.get().cause == "GiveUp: Secret(…) token0 Secret(…) Secret(…)"


def test_logged_tracebacks_are_masked_and_keep_their_exception(jobs, caplog):
    jobs.refuse.enqueue(MARKER)
    run_jobs()

    records = [each for each in caplog.records if each.exc_info]
    assert {each.name for each in records} == {"django_backwave.worker", tasks_logger.name}
    for record in records:
        assert "refused Secret(…)" in logging.Formatter().format(record)
        assert MARKER in str(record.exc_info[1])
    assert MARKER not in caplog.text


def test_traceback_that_the_handler_logs_is_masked(define, caplog):
    handler = define(
        "import logging",
        "try: raise ValueError(value.reveal())",
        "except ValueError: logging.getLogger('shop').exception('no luck with %s', 7)",
    )
    handler.enqueue(Secret(MARKER))
    run_jobs()

    [record] = [each for each in caplog.records if each.name == "shop"]
    assert (record.msg, record.args) == ("no luck with %s", (7,))
    assert record.exc_text.endswith("ValueError: Secret(…)")


def test_traceback_without_a_secret_is_left_to_the_projects_formatter(define, caplog, monkeypatch):
    monkeypatch.setattr(caplog.handler.formatter, "formatException", lambda _: "our own format")
    monkeypatch.setattr(logging.root, "handlers", [caplog.handler])
    define("raise GiveUp('no luck')").enqueue(Secret(MARKER))
    run_jobs()

    assert "our own format" in caplog.text


def test_filter_that_drops_the_exception_still_hides_a_traceback_with_a_secret(define, caplog, monkeypatch):
    def drop_exception(record):
        record.exc_info = None
        return True

    monkeypatch.setattr(caplog.handler, "filters", [drop_exception])
    monkeypatch.setattr(logging.root, "handlers", [caplog.handler])
    define("raise GiveUp('ana@example.com ' + value.reveal())").enqueue(Secret(MARKER))
    run_jobs()

    assert "action=attempt_ended" in caplog.text
    assert "ana@example.com" not in caplog.text


def test_formatter_that_redacts_other_data_gets_the_masked_traceback(define, caplog, monkeypatch):
    class RedactingFormatter(logging.Formatter):
        def formatException(self, ei):  # noqa: N802 - the name is that of the logging module
            return super().formatException(ei).replace("ana@example.com", "[address]")

    monkeypatch.setattr(caplog.handler, "formatter", RedactingFormatter())
    monkeypatch.setattr(logging.root, "handlers", [caplog.handler])
    define("raise GiveUp('ana@example.com ' + value.reveal())").enqueue(Secret(MARKER))
    run_jobs()

    assert "GiveUp: [address] Secret(…)" in caplog.text


def test_formatter_that_renders_the_traceback_itself_prints_no_secret(define, caplog, monkeypatch):
    monkeypatch.setattr(caplog.handler.formatter, "formatException", lambda info: f"in colour: {info[1]}")
    monkeypatch.setattr(logging.root, "handlers", [caplog.handler])
    define("raise GiveUp(value.reveal())").enqueue(Secret(MARKER))
    run_jobs()

    assert "in colour: Secret(…)" in caplog.text
    assert MARKER not in caplog.text
