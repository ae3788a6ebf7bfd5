"""A keyword of ``call_command()`` means what the same option means in a shell, and passes the same checks."""

import json
from argparse import BooleanOptionalAction
from datetime import UTC, date, datetime, timedelta
from enum import Enum
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.core.management import CommandError, call_command
from django.utils.translation import gettext_lazy

from django_backwave import JobState
from django_backwave.management.worker import celery_setup
from django_backwave.models import Job
from tests.management.support import COMMANDS, load_command, options_of
from tests.support.factories import ready_job

JOB_ID = UUID("01a2a9f7-6d74-715a-9713-8ce641ac56e9")

#: Each option gets all of these. Most refuse most of them.
TEXTS = (
    *("billing", "a,b", "-x", "--", "", " x", "' x'", "k=v", "=k=v", "0", "1", "2", "-1", "1.5", "3.600"),
    *("1e99", "nan", "2 h 5 min", "4,2", "auto", "info", "solo", "ready,retrying", "2027-01-31 14:00:00 UTC"),
)


FILTERS_BY_COMMAND = {
    "backwave_jobs": ("ids", "queue", "name", "state", "enqueued_before", "tag", "lane", "sequence", "error"),
    "backwave_prune": ("queues", "shards"),
    "backwave_clear_copy": ("databases",),
}


class Queues(str, Enum):  # noqa: UP042 - unlike a StrEnum's, its str() is not its value
    MAIL = "mail"


@pytest.fixture(params=[*COMMANDS, "backwave_worker with Celery"])
def name(request, monkeypatch):
    if "Celery" in request.param:
        module = pytest.importorskip("django_backwave.contrib.celery.command")
        monkeypatch.setattr(celery_setup, "load_module", lambda: module)
    return request.param.split()[0]


def required_arguments(name):
    return ["list"] if name == "backwave_jobs" else []


def options_from_call(name, /, *arguments, **keywords):
    """Return the options with which a command would run, or "refused"."""
    return options_from_command(load_command(name), *required_arguments(name), *arguments, **keywords)


def options_from_command(command, /, *arguments, **keywords):
    seen = {}
    command.execute_parsed = lambda **options: seen.update(options)
    try:
        call_command(command, *arguments, **keywords)
    except CommandError:
        return "refused"
    return seen


def options_from_shell(parser, name, *arguments):
    try:
        return vars(parser.parse_args([*required_arguments(name), *arguments])) | {"skip_checks": True}
    except CommandError:
        return "refused"


def keywords_of(option):
    return {option.dest, min(option.option_strings).lstrip("-").replace("-", "_")}


def test_each_value_means_the_same_as_a_keyword_an_argument_and_in_a_shell(name):
    parser = load_command(name).create_parser("", "")
    for option in (each for each in options_of(load_command(name)) if each.nargs != 0):
        for text in TEXTS:
            argument = f"{max(option.option_strings, key=len)}={text}"
            expected = options_from_shell(parser, name, argument)

            assert options_from_call(name, argument) == expected, argument
            for keyword in keywords_of(option):
                assert options_from_call(name, **{keyword: text}) == expected, (keyword, text)


def test_true_sets_each_flag_and_a_string_is_refused(name):
    parser = load_command(name).create_parser("", "")
    for flag in (each for each in options_of(load_command(name)) if each.nargs == 0):
        expected = options_from_shell(parser, name, flag.option_strings[0])
        for keyword in keywords_of(flag):
            assert options_from_call(name, **{keyword: True}) == expected, keyword
            assert options_from_call(name, **{keyword: "false"}) == "refused", keyword


def test_none_leaves_each_option_out_and_so_does_false_except_for_a_filter(name):
    defaults = options_from_call(name, skip_checks=False)
    for option in options_of(load_command(name)):
        as_false = defaults | ({option.dest: False} if option.nargs == 0 else {})
        if option.dest in FILTERS_BY_COMMAND.get(name, ()):
            as_false = "refused"
        for keyword in keywords_of(option):
            assert options_from_call(name, **{"skip_checks": False, keyword: None}) == defaults
            assert options_from_call(name, **{"skip_checks": False, keyword: False}) == as_false


@pytest.mark.parametrize(
    ("command", "keyword", "value", "expected"),
    [
        ("worker", "excluded", "billing", ["billing"]),
        ("worker", "queues", ("a", "b"), ["a", "b"]),
        ("worker", "queues", {"a": 1}.keys(), ["a"]),
        ("worker", "queues", Queues.MAIL, ["mail"]),
        ("worker", "queues", [], []),
        ("worker", "max_jobs", 1e6, 1_000_000),
        ("worker", "lease", 1.125, 1.125),
        ("worker", "lease", timedelta(minutes=2), 120),
        ("worker", "excluded", iter([]), []),
        ("worker", "queues", gettext_lazy("billing"), ["billing"]),
        ("worker", "max_time", 0.5, 0.5),
        ("jobs", "limit", 200_000, 200_000),
        ("jobs", "actor", gettext_lazy("ana"), "ana"),
        ("jobs", "state", iter(["ready"]), [JobState.READY]),
        ("worker", "drain", 1, True),
        ("worker", "heartbeat_file", Path("a b"), Path("a b")),
        ("status", "max_dead", 0, 0),
        ("prune", "done_days", timedelta(hours=36), 1.5),
        ("jobs", "state", JobState.WAITING, [JobState.WAITING]),
        ("jobs", "state", [JobState.READY, "retrying"], [JobState.READY, "retrying"]),
        ("jobs", "ids", [JOB_ID], [JOB_ID]),
        ("jobs", "ids", str(JOB_ID), [JOB_ID]),
        ("jobs", "tag", ("customer", "7"), "customer=7"),
        ("jobs", "enqueued_before", date(2027, 1, 31), datetime(2027, 1, 31, 6, tzinfo=UTC)),
        (
            "jobs",
            "enqueued_before",
            datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
            datetime(2026, 10, 25, 1, 30, tzinfo=UTC),
        ),
        ("why", "id", SimpleNamespace(id=JOB_ID), str(JOB_ID)),
    ],
)
def test_python_values_are_read_without_a_warning(command, keyword, value, expected, capsys):
    assert options_from_call(f"backwave_{command}", **{keyword: value})[keyword] == expected
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("command", "keywords"),
    [
        ("worker", {"schedules": True, "no_schedules": True}),
        ("worker", {"concurrency": 0}),
        ("worker", {"concurrency": True}),
        ("prune", {"done_days": -1}),
        ("prune", {"database": ["default", "other"]}),
        ("jobs", {"queue": []}),
    ],
)
def test_what_a_shell_could_not_say_is_refused(command, keywords):
    assert options_from_call(f"backwave_{command}", **keywords) == "refused"


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("keywords", "asks"),
    [
        ({"interactive": False}, False),
        ({"no_input": True}, False),
        ({"noinput": True}, False),
        ({"interactive": True}, True),
        ({"no_input": False}, True),
        ({"interactive": None}, False),
        ({"no_input": True, "interactive": True}, True),
    ],
)
@pytest.mark.parametrize("command", ["jobs cancel --queue=default", "clear_copy --database=default"])
def test_each_spelling_of_noinput_means_what_it_says(command, keywords, asks, monkeypatch):
    ready_job()
    questions = []
    monkeypatch.setattr(
        "builtins.input", lambda: questions.append("asked") or ("copy" if "copy" in command else "yes")
    )

    call_command(*f"backwave_{command}".split(), stdout=StringIO(), stderr=StringIO(), **keywords)

    assert bool(questions) == asks


@pytest.mark.django_db
def test_an_empty_list_of_states_does_not_select_all_states():
    ready_job()

    with pytest.raises((CommandError, TypeError), match="state"):
        call_command("backwave_jobs", "cancel", queue="default", state=[], interactive=False)

    assert Job.objects.get().job_state is JobState.READY


@pytest.mark.parametrize(
    ("command", "keyword"), [(name, each) for name, filters in FILTERS_BY_COMMAND.items() for each in filters]
)
def test_a_filter_that_is_false_or_empty_is_refused(command, keyword):
    for value in (False, [], (), frozenset(), {}.keys(), map(str, []), Job.objects.none()):
        assert options_from_call(command, **{keyword: value}) == "refused", value


def subclass_command(name, add_arguments):
    """Return a project's subclass of a command, which calls ``add_arguments`` with its parser."""

    class Command(type(load_command(name))):
        def add_arguments(self, parser):
            super().add_arguments(parser)
            add_arguments(parser)

    return Command()


@pytest.mark.parametrize(
    ("declaration", "arguments", "expected"),
    [
        ({"type": lambda text: int(text) * 60}, ["--own=3"], 180),
        ({"type": lambda text: int(text) * 60, "default": "3"}, [], 180),
        ({"type": json.loads}, ['--own={"a": 1}'], {"a": 1}),
        ({"nargs": "*"}, ["--own", "a", "b"], ["a", "b"]),
        ({"nargs": "+", "required": True}, ["--own", "a", "b"], ["a", "b"]),
        ({"action": "append", "default": ["a"]}, ["--own=b"], ["a", "b"]),
        ({"action": "count"}, ["--own", "--own"], 2),
        ({"action": BooleanOptionalAction}, ["--own"], True),
    ],
)
def test_an_option_of_a_subclass_is_parsed_once(name, declaration, arguments, expected):
    command = subclass_command(name, lambda parser: parser.add_argument("--own", **declaration))

    assert options_from_command(command, *required_arguments(name), *arguments)["own"] == expected


def test_a_subclass_can_add_an_action():
    def add_action(parser):
        next(each for each in parser._actions if each.dest == "action").choices.append("stats")

    assert options_from_command(subclass_command("backwave_jobs", add_action), "stats")["action"] == "stats"


@pytest.mark.django_db
def test_an_empty_alias_clears_no_database():
    job = ready_job()

    with pytest.raises(CommandError, match="--database is empty"):
        call_command("backwave_clear_copy", interactive=False, databases="")

    assert Job.objects.get(pk=job.pk).state == JobState.READY


def test_a_subclass_gets_its_own_keyword_unchanged_and_ours_parsed():
    command = subclass_command("backwave_worker", lambda parser: parser.add_argument("--own"))

    options = options_from_command(command, own={"a": 1}, exclude_queue="billing")

    assert options["own"] == {"a": 1}
    assert options["excluded"] == ["billing"]


@pytest.mark.parametrize(("keywords", "queues"), [({}, ["mail"]), ({"queue": ["billing"]}, ["billing"])])
def test_the_defaults_of_a_subclass_hold_until_a_keyword_replaces_them(keywords, queues):
    command = subclass_command(
        "backwave_worker", lambda parser: parser.set_defaults(queues=["mail"], shutdown_timeout=1e8)
    )

    options = options_from_command(command, **keywords)

    assert options["queues"] == queues
    assert options["shutdown_timeout"] == 1e8


@pytest.mark.django_db
@pytest.mark.parametrize("command", ["jobs cancel --queue=default", "clear_copy --database=default"])
def test_a_subclass_can_turn_off_the_question_in_handle(command):
    name, *arguments = f"backwave_{command}".split()
    ready_job()

    class Command(type(load_command(name))):
        def handle(self, **options):
            assert options["interactive"]
            super().handle(**options | {"interactive": False})

    call_command(Command(), *arguments, stdout=StringIO(), stderr=StringIO())

    assert not Job.objects.filter(state=JobState.READY).exists()
