"""Turns the value of ``--with`` into a command line."""

import os
import re
import shutil
import sys
import sysconfig

from django.core.management import get_commands
from django.core.management.base import CommandError

from django_backwave import mistakes, system
from django_backwave.worker.processes.child import own_command_line
from django_backwave.worker.processes.companion_programs import Companion

_QUOTED_PATTERN = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\"""", re.DOTALL)
_SHELL_SYNTAX_PATTERN = re.compile(r"[|&;<>`]+|\$\w*")


def parse_with_option(text: str, *, pythonpath: str | None, reloads: bool) -> Companion:
    """Return the program that ``text`` names: a management command or an executable. Raises CommandError."""
    name, *arguments = words = _split_command(text)
    if "runserver" in words and "--noreload" not in words and not reloads:
        advice = "runserver restarts when code changes, but the workers keep the old code. Add --reload."
        mistakes.log("workers_not_reloaded", "", advice)
    if name in get_commands():
        # Pass on --pythonpath. The child inherits --settings anyway, through DJANGO_SETTINGS_MODULE.
        further = [f"--pythonpath={pythonpath}"] if pythonpath else []
        return Companion(name, [*_manage_py_prefix(text), name, *further, *arguments])
    # Search the virtual environment too, because a service runs .venv/bin/python without activating it.
    scripts = [sysconfig.get_path("scripts")] if sys.prefix != sys.base_prefix else []
    if file := shutil.which(name, path=os.pathsep.join([*scripts, *os.get_exec_path()])):
        return Companion(name, [file, *arguments])
    raise _option_error(
        text,
        f"{name!r} is neither a management command nor an executable file. Write runserver, a program on the "
        "PATH, or a path such as ./start.sh, in quotes of its own if it has spaces",
    )


def _split_command(text: str) -> list[str]:
    try:
        words = system.split_command(text)
    except ValueError as error:
        raise _option_error(text, f"{str(error).lower()}. Quote its words as for a shell") from None
    if not words:
        raise _option_error(text, "it names no program. Write one, such as runserver")
    if found := _SHELL_SYNTAX_PATTERN.search(_QUOTED_PATTERN.sub("", text)):
        remedy = f"Give each program a --with of its own, or write: {system.shell_command(text)}"
        raise _option_error(text, f"{found[0]} needs a shell, and there is none. {remedy}")
    return words


def _manage_py_prefix(text: str) -> list[str]:
    """Return this process's command line up to, but not including, the command's name."""
    # Refuse a script that takes no command name: it would run the worker again, whatever name is appended.
    if not sys.argv[1:] or sys.argv[1] not in get_commands():
        raise _option_error(text, f"{sys.argv[0]} takes no command's name. Write: python manage.py {text}")
    command_line = own_command_line()
    return command_line[: command_line.index(sys.argv[1])]


def _option_error(text: str, problem: str) -> CommandError:
    return CommandError(f"--with {text!r}: {problem}", returncode=2)
