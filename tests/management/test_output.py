"""No text makes a command fail on an output that isn't UTF-8, such as a pipe on Windows."""

import io
import json
import sys
from contextlib import suppress

import pytest
from django.core.management import call_command, get_commands, load_command_class

from django_backwave import job
from django_backwave.client import registry
from django_backwave.management.base import BackWaveCommand

NAME = "Łódź 東京 é … 🙂"
OURS = sorted(name for name, app in get_commands().items() if app == "django_backwave")


def handler(): ...


class PrintNameCommand(BackWaveCommand):
    help = NAME
    requires_system_checks = ()

    def handle(self, **_):
        self.stdout.write(NAME)


@pytest.fixture(params=["cp1252", "cp437", "ascii"])
def encoded_stream(request):
    with io.TextIOWrapper(io.BytesIO(), encoding=request.param, write_through=True) as stream:
        yield stream


@pytest.fixture
def job_with_non_ascii_name(monkeypatch):
    monkeypatch.setattr(registry._registry, "_tasks", {})
    monkeypatch.setattr("django_backwave.management.commands.backwave_manifest.discover", list)
    return job(name=NAME)(handler)


@pytest.mark.parametrize("name", OURS)
def test_every_command_subclasses_the_base_command(name):
    assert isinstance(load_command_class("django_backwave", name), BackWaveCommand)


@pytest.mark.parametrize(
    "run",
    [
        lambda: PrintNameCommand().run_from_argv(["manage.py", "say"]),
        lambda: PrintNameCommand().run_from_argv(["manage.py", "say", "--help"]),
        lambda: PrintNameCommand().print_help("manage.py", "say"),
        lambda: call_command(PrintNameCommand()),
    ],
    ids=["command line", "--help", "help", "call_command"],
)
def test_characters_that_stdout_cannot_encode_are_escaped(run, encoded_stream, monkeypatch):
    monkeypatch.setattr(sys, "stdout", encoded_stream)
    monkeypatch.setattr("django.db.connections.close_all", list)

    with suppress(SystemExit):
        run()

    assert rb"\u6771\u4eac" in encoded_stream.buffer.getvalue()


@pytest.mark.django_db
def test_a_job_name_is_escaped_and_the_callers_file_stays_strict(job_with_non_ascii_name, encoded_stream):
    job_with_non_ascii_name.enqueue()

    with suppress(SystemExit):
        call_command("backwave_status", stdout=encoded_stream)

    assert rb"\u6771\u4eac" in encoded_stream.buffer.getvalue()
    assert encoded_stream.errors == "strict"


@pytest.mark.django_db
@pytest.mark.parametrize("command", ["backwave_manifest", "backwave_status --json", "backwave_why --json {}"])
def test_json_stays_valid(command, job_with_non_ascii_name, encoded_stream):
    with suppress(SystemExit):
        call_command(*command.format(job_with_non_ascii_name.enqueue().id).split(), stdout=encoded_stream)

    assert NAME in json.dumps(json.loads(encoded_stream.buffer.getvalue()), ensure_ascii=False)
