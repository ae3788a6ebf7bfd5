"""Hostile options for the commands: a CommandError, or success; never a traceback."""

from __future__ import annotations

from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from hypothesis import given
from hypothesis import strategies as st

from tests.stress.fuzz.cases import ODD_STRINGS, fuzz, texts
from tests.support.factories import claimed_job, ready_job

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

#: Command → its options that take a value. None of them makes a worker run here.
OPTIONS = {
    "backwave_status": ("--database", "--max-due-age", "--max-due", "--max-dead"),
    "backwave_prune": ("--done-days", "--dead-days", "--database"),
    "backwave_doctor": ("--database", "--rows", "--timeout", "--max-due-age", "--max-transaction-age"),
}
FLAGS = ("--json", "--dry-run", "--require-served")

#: Of the worker's only what is refused before it starts is tried: a database that does not exist ends it.
WORKER = (
    "--queue",
    "--concurrency",
    "--processes",
    "--lease",
    "--poll",
    "--max-jobs",
    "--max-memory",
    "--shutdown-timeout",
    "--heartbeat-file",
)

numbers = st.integers().map(str) | st.floats().map(str) | st.integers(0, 400).map(str)
values = st.sampled_from(ODD_STRINGS) | texts | numbers


def run_management_command(*arguments: str) -> None:
    """Run a command; CommandError and an exit code are its ways to say no."""
    said, code = "something", 0
    try:
        call_command(*arguments, stdout=StringIO(), stderr=StringIO(), no_color=True)
    except CommandError as error:
        said = str(error).strip()
    except SystemExit as end:
        code = end.code
    assert said
    assert code in (0, 1, 2, 3)


@fuzz(0.05)
@given(data=st.data())
def _hostile(data):
    command = data.draw(st.sampled_from(sorted(OPTIONS)))
    arguments = [command]
    for option in data.draw(st.lists(st.sampled_from(OPTIONS[command]), max_size=3)):
        arguments.append(f"{option}={data.draw(values)}")
    arguments += data.draw(st.lists(st.sampled_from(FLAGS) | values, max_size=2))
    run_management_command(*arguments)


def test_fuzzed_command_options_succeed_or_raise_command_error():
    ready_job()
    claimed_job()
    _hostile()


@fuzz(0.05)
@given(options=st.lists(st.tuples(st.sampled_from(WORKER), values), max_size=3))
def test_fuzzed_worker_options_cause_no_traceback(options):
    arguments = [f"{option}={value}" for option, value in options]
    run_management_command("backwave_worker", *arguments, "--database=nowhere")


@pytest.mark.parametrize("value", ODD_STRINGS, ids=range(len(ODD_STRINGS)))
def test_edge_case_strings_in_each_option_cause_no_traceback(value):
    for command, options in OPTIONS.items():
        for option in options:
            run_management_command(command, f"{option}={value}")
    for option in WORKER:
        run_management_command("backwave_worker", f"{option}={value}", "--database=nowhere")
