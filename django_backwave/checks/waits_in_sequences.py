"""Warns of a job that has a sequence and waits for parts, which would dead-letter it (W050)."""

import dis
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Any

from django.core.checks import CheckMessage, Warning

from django_backwave.client import registry


def check_waits_in_sequences() -> Iterator[CheckMessage]:
    """Report the handlers that call ``context.wait_for()`` themselves. Other calls fail when they run."""
    for task in registry.tasks():
        if task.steps and task.sequence and _context_attributes(task.func) & {"wait_for", "await_for"}:
            yield Warning(
                f"The job {task.job_name!r} calls context.wait_for(), which a job in a sequence can't do.",
                hint="Remove sequence= from this job. Its parts may have one.",
                id="django_backwave.W050",
            )


def _context_attributes(handler: Callable[..., Any]) -> set[str]:
    """Return the attributes that a handler reads from ``context``, if that is certain to be the job's.

    A decorated handler is not unwrapped, because the decorator may pass it another object.
    """
    with suppress(Exception):  # a decorator may return any object
        instructions = list(dis.get_instructions(handler.__code__))
        if handler.__code__.co_varnames[0] != "context" or any(map(_assigns_context, instructions)):
            return set()
        pairs = pairwise(instructions)
        return {then.argval for first, then in pairs if then.opname == "LOAD_ATTR" and _loads_context(first)}
    return set()


def _loads_context(instruction: dis.Instruction) -> bool:
    return _variable_accesses(instruction)[-1:] == [("LOAD", "context")]


def _assigns_context(instruction: dis.Instruction) -> bool:
    return ("STORE", "context") in _variable_accesses(instruction)


def _variable_accesses(instruction: dis.Instruction) -> list[tuple[str, str]]:
    # Since Python 3.13, one instruction may name two variables, as STORE_FAST_LOAD_FAST does.
    names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    return list(zip(re.findall("(LOAD|STORE)_(?:FAST|DEREF)", instruction.opname), names, strict=False))
