"""Each secret that an attempt has seen is masked in what is stored, and in the tracebacks that are logged."""

import json
import logging
import traceback
from importlib import import_module
from io import StringIO

import pytest
from django.tasks.signals import logger as tasks_logger

from django_backwave import Secret, send_event
from django_backwave.base import masking
from django_backwave.exceptions import FailedWithSecret
from django_backwave.models import Job, Mark
from django_backwave.testing import run_jobs
from tests.integration.personal_data.support import MARKER, columns_with_marker

pytestmark = pytest.mark.django_db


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


def test_logged_exceptions_are_stand_ins_with_the_masked_traceback(jobs, caplog):
    jobs.refuse.enqueue(MARKER)
    run_jobs()

    records = [each for each in caplog.records if each.exc_info]
    assert {each.name for each in records} == {"django_backwave.worker", tasks_logger.name}
    for record in records:
        error = record.exc_info[1]
        assert type(error) is FailedWithSecret
        assert str(error) == "django_backwave.exceptions.GiveUp: refused Secret(…)"
        assert ", in refuse\n" in error.__notes__[0]
        assert "refuse" not in [each.name for each in traceback.extract_tb(error.__traceback__)]
        assert error.__context__ is None
    assert MARKER not in caplog.text


def test_attempt_without_a_secret_keeps_its_real_exception(jobs, caplog):
    jobs.connect.enqueue(7, MARKER)
    jobs.fail.enqueue("no luck")
    _, run, _ = run_jobs()

    assert [each.exc_info[1] for each in caplog.records if each.exc_info] == [run.error] * 2


def test_run_jobs_raises_the_real_exception(define):
    define("raise KeyError(value.reveal())").enqueue(Secret(MARKER))

    with pytest.raises(KeyError, match=MARKER):
        run_jobs()


def test_message_that_the_handler_logs_is_masked(define, caplog):
    handler = define("import logging", "logging.getLogger('shop').error('100%% sure of %s', value.reveal())")
    handler.enqueue(Secret(MARKER))
    run_jobs()

    assert "100% sure of Secret(…)" in caplog.messages


def test_extra_of_a_record_is_masked_in_a_copy(define, caplog):
    handler = define(
        "import logging",
        "sent = {'tokens': [value.reveal()], 'tries': 2}",
        "logging.getLogger('shop').error('no luck', extra={'sent': sent, 'error': KeyError(value.reveal())})",
        "assert sent['tokens'] == [value.reveal()]",
    )
    handler.enqueue(Secret(MARKER))
    run_jobs()

    [record] = [each for each in caplog.records if each.name == "shop"]
    assert record.sent == {"tokens": ["Secret(…)"], "tries": 2}
    assert MARKER not in repr(vars(record))


@pytest.mark.parametrize(
    "container",
    [
        "OrderedDict(token=text)",
        "defaultdict(list, token=[text])",
        "QueryDict(f'token={text}')",
        "namedtuple('Login', 'token')(text)",
        "{text}",
        "frozenset([text])",
        "{text: 'expired'}",
    ],
)
@pytest.mark.parametrize("arguments", ["'no luck', extra={'sent': sent}", "sent"])
def test_any_kind_of_container_in_a_record_is_masked(define, caplog, container, arguments):
    handler = define(
        "import logging",
        "from collections import OrderedDict, defaultdict, namedtuple",
        "from django.http import QueryDict",
        "text = value.reveal()",
        f"sent = {container}",
        f"logging.getLogger('shop').error({arguments})",
    )
    handler.enqueue(Secret(MARKER))
    run_jobs()

    [record] = [each for each in caplog.records if each.name == "shop"]
    assert "Secret(…)" in repr(vars(record))
    assert MARKER not in repr(vars(record))


@pytest.mark.parametrize("exc_info", ["True", "error", "sys.exc_info()"])
def test_event_of_structlog_is_masked_and_stays_a_dict(define, caplog, exc_info):
    event = f"{{'event': 'no luck', 'reason': str(error), 'exc_info': {exc_info}}}"
    handler = define(
        "import logging, sys",
        "try: raise ValueError(value.reveal())",
        f"except ValueError as error: logging.getLogger('shop').error({event})",
    )
    handler.enqueue(Secret(MARKER))
    run_jobs()

    [record] = [each for each in caplog.records if each.name == "shop"]
    assert record.msg["reason"] == "Secret(…)"
    assert "FailedWithSecret" in repr(record.msg["exc_info"])
    assert MARKER not in repr(record.msg)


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

    assert "in colour: django_backwave.exceptions.GiveUp: Secret(…)" in caplog.text
    assert MARKER not in caplog.text


class JSONFormatter(logging.Formatter):
    """Puts the traceback into its line, and clears `exc_info` so that it isn't appended too."""

    def __init__(self, render_traceback):
        super().__init__()
        self.render_traceback = render_traceback

    def formatMessage(self, record):  # noqa: N802 - the name is that of the logging module
        error = record.exc_info and self.render_traceback(self, record)
        record.exc_info = None
        return json.dumps({"message": record.message, "error": error}, ensure_ascii=False)


def log_secret_with(formatters, define, monkeypatch):
    """Run a job that logs an error with a secret, and return what each formatter has written."""
    handlers = [logging.StreamHandler(StringIO()) for _ in formatters]
    for handler, formatter in zip(handlers, formatters, strict=True):
        handler.setFormatter(formatter)
    monkeypatch.setattr(logging.getLogger("shop"), "handlers", handlers)
    define(
        "import logging",
        "try: raise ValueError(value.reveal())",
        "except ValueError: logging.getLogger('shop').exception('no luck')",
    ).enqueue(Secret(MARKER))
    run_jobs()
    return [handler.stream.getvalue() for handler in handlers]


@pytest.mark.parametrize(
    "render_traceback",
    [
        lambda formatter, record: formatter.formatException(record.exc_info),
        lambda _, record: record.exc_text or "".join(traceback.format_exception(*record.exc_info)),
    ],
    ids=["formatException", "exc_text or its own text"],
)
def test_formatter_that_clears_the_exception_gets_nothing_appended(define, monkeypatch, render_traceback):
    first, second = log_secret_with([JSONFormatter(render_traceback)] * 2, define, monkeypatch)

    assert json.loads(first)["error"].rstrip().endswith("ValueError: Secret(…)")
    assert json.loads(second) == {"message": "no luck", "error": None}


def test_formatter_may_render_a_traceback_as_a_list(define, monkeypatch):
    formatter = JSONFormatter(lambda formatter, record: formatter.formatException(record.exc_info))
    formatter.formatException = lambda info: [info[0].__name__]

    [line] = log_secret_with([formatter], define, monkeypatch)

    assert json.loads(line)["error"] == ["FailedWithSecret"]


def test_later_handler_gets_the_masked_traceback_of_an_earlier_one(define, monkeypatch):
    earlier, later = logging.Formatter(), logging.Formatter()
    earlier.formatException = lambda info: f"in colour: {info[1]}"
    later.format = lambda record: record.exc_text

    assert (
        log_secret_with([earlier, later], define, monkeypatch)[1]
        == "in colour: builtins.ValueError: Secret(…)\n"
    )


@pytest.mark.parametrize("use", ["return {text}", "handler.enqueue({'a': 1, 2: text}.items())"])
def test_value_in_our_error_is_masked_before_it_is_cut(define, use):
    token = "tok_4eC39HqLyjWDarjtT1zdp7dcAbCdEfGh"
    handler = define("text = 'x' * 40 + value.reveal() + 'y' * 40", use)
    result = handler.using(max_attempts=1).enqueue(Secret(token))
    run_jobs(raise_errors=False)

    result.refresh()
    assert "xSecret(…)y" in result.errors[0].traceback
    assert token[:8] not in result.errors[0].traceback + result.cause
