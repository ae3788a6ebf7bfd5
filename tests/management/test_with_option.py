"""What `--with` takes, and what it refuses. tests/worker/processes/test_with_option.py runs the programs."""

import shlex
import sys

import pytest
from django.core.management import CommandError, call_command

from django_backwave.management.worker.flags import parse_with_option


@pytest.fixture(autouse=True)
def patch_argv(monkeypatch):
    monkeypatch.setattr(sys, "argv", [__file__, "backwave_worker", "--with", "runserver"])
    monkeypatch.setattr(sys, "orig_argv", ["python", "-Wd", *sys.argv])


def parse_command(text, pythonpath=None):
    return parse_with_option(text, pythonpath=pythonpath).command


@pytest.mark.parametrize("text", ["runserver 8001", "backwave_worker --queue reports"])
def test_a_management_command_goes_through_our_own_manage_py(text):
    assert parse_command(text) == [sys.executable, "-Wd", __file__, *text.split()]


def test_pythonpath_is_passed_to_the_management_command():
    assert parse_command("runserver", pythonpath="src")[-2:] == ["runserver", "--pythonpath=src"]


def test_the_virtual_environment_comes_before_the_path(monkeypatch, tmp_path):
    (tmp_path / "python").touch(mode=0o755)
    monkeypatch.setattr(sys, "base_prefix", "another")
    monkeypatch.setenv("PATH", str(tmp_path))

    assert parse_command("python manage.py runserver") == [
        f"{sys.prefix}/bin/python",
        "manage.py",
        "runserver",
    ]


def test_a_path_with_spaces_needs_quotes(tmp_path):
    (script := tmp_path / "my start.sh").touch(mode=0o755)

    assert parse_command(shlex.quote(str(script))) == [str(script)]
    with pytest.raises(CommandError, match="in quotes of its own if it has spaces"):
        parse_command(str(script))


@pytest.mark.parametrize(
    "text", ["sh -c 'a && b | c'", 'sh -c "a --bind :$PORT \\"&\\""', r"sh a\;b", "sh a:b()"]
)
def test_quoted_shell_syntax_is_passed_through(text):
    assert parse_command(text)[1:] == shlex.split(text)[1:]


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "it names no program"),
        ("  ", "it names no program"),
        ("gunicron a.wsgi", "'gunicron' is neither a management command nor an executable file"),
        ("DEBUG=1 runserver", "'DEBUG=1' is neither"),
        (__file__, "nor an executable file"),
        ("runserver '8001", "no closing quotation"),
        ("migrate && runserver", "&& needs a shell"),
        ("runserver|tee log", "| needs a shell"),
        ("migrate; runserver", "; needs a shell"),
        ("runserver > log", "> needs a shell"),
        ("sh --bind :$PORT", "$PORT needs a shell"),
    ],
)
def test_invalid_with_value_raises_command_error_with_the_reason(text, why):
    with pytest.raises(CommandError) as refusal:
        parse_command(text)

    assert str(refusal.value).startswith(f"--with {text!r}: ")
    assert why in str(refusal.value)


def test_management_command_is_rejected_if_started_from_a_custom_script(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["work.py"])

    with pytest.raises(CommandError, match=r"Write: python manage\.py runserver"):
        parse_command("runserver")


def test_with_option_is_rejected_in_call_command():
    with pytest.raises(CommandError, match=r"--with .* only from a command line of its own"):
        call_command("backwave_worker", "--with", "runserver")


def test_with_option_cannot_be_combined_with_drain(settings):
    settings.DEBUG = True
    with pytest.raises(CommandError, match="--with runs until it is stopped, and --drain does not"):
        call_command("backwave_worker", "--with", "runserver", "--drain", "--reload")
