"""Validates names, keys and notes before any SQL, so that each fits its column."""

from typing import Any

from django_backwave.base.reprs import short_repr
from django_backwave.client.arguments.payload import UnstorableText, check_storable_string
from django_backwave.core.bounds import (
    KEY_LENGTH,
    MARK_LENGTH,
    NAME_LENGTH,
    NOTE_LENGTH,
    QUEUE_LENGTH,
    SCHEMA_LENGTH,
)
from django_backwave.core.steps import STEP_LENGTH
from django_backwave.core.text.user_input import as_plain_string
from django_backwave.exceptions import InvalidJob, InvalidStep


def check_job_name(name: Any, where: str) -> str:
    """Validate and return a job name. Raises InvalidJob."""
    return check_short_string(
        name, f"The job name of {where}", NAME_LENGTH, "Choose one with @job(name=...)."
    )


def check_discard_done_flag(done: object) -> bool | None:
    """Validate the ``done`` argument of ``discard()``, which must be a bool or None. Raises InvalidJob.

    A true value lets the jobs that wait for the discarded job run, so a string such as "no" must not pass.
    """
    if done is None or isinstance(done, bool):
        return done
    raise InvalidJob(f"done must be True, False or None, got {short_repr(done)}. Put any text into note.")


def check_operator_note(note: Any) -> str:
    """Validate and return an operator's note. Raises InvalidJob."""
    remedy = "Write a sentence, or name a ticket."
    return "" if note is None or note == "" else check_short_string(note, "The note", NOTE_LENGTH, remedy)


def check_mark_name(name: Any) -> str:
    """Validate and return the name given to ``context.once()``. Raises InvalidJob."""
    return check_short_string(
        name, "The name in context.once(name)", MARK_LENGTH, "Choose a short fixed word."
    )


def check_declared_step_name(word: Any, what: str) -> str:
    """Validate and return an entry of ``@job(steps=...)``. Raises InvalidJob."""
    text = check_short_string(word, what, STEP_LENGTH, 'For example: "approved".')
    if ":" in text or "/" in text:
        raise InvalidJob(
            f"{what} must have neither a colon nor a slash, got {short_repr(word)}. Write the word alone: "
            'only the handler adds a suffix, as in "mail:7".'
        )
    return text


def check_step_name(name: Any, what: str) -> str:
    """Validate and return a step's full name, which may have a suffix. Raises InvalidStep."""
    try:
        text = check_short_string(name, f"The name of {what}", STEP_LENGTH, 'For example: "mail:1".')
    except InvalidJob as error:
        raise InvalidStep(str(error)) from None
    if "/" in text:
        raise InvalidStep(f'The name of {what} must have no slash. End it with a primary key: "mail:7".')
    return text


def check_key(key: Any, what: str) -> str:
    """Validate and return a unique key. Raises InvalidJob."""
    remedy = "If it is too long, hash it in a key function."
    return check_short_string(key, what, KEY_LENGTH, remedy)


def check_schema(name: Any, what: str) -> str:
    """Validate and return a schema name. Raises InvalidJob."""
    return check_short_string(name, what, SCHEMA_LENGTH, 'For example: "receipt/2".')


def check_queue(name: Any, where: str) -> str:
    """Validate and return a queue name. Raises InvalidJob."""
    return check_short_string(name, f"The queue name of {where}", QUEUE_LENGTH, "Choose another queue_name.")


def check_short_string(value: Any, what: str, longest: int, remedy: str) -> str:
    """Return a value as a plain string of 1 to ``longest`` storable characters, or raise InvalidJob."""
    if not issubclass(type(value), str):
        raise InvalidJob(f"{what} must be a string, got {short_repr(value)}. {remedy}")
    if not 0 < len(value) <= longest:
        raise InvalidJob(
            f"{what} must have 1 to {longest} characters, got {len(value)}: {short_repr(value)}. {remedy}"
        )
    try:
        return check_storable_string(as_plain_string(value))
    except UnstorableText as error:
        raise InvalidJob(f"{what} must be plain text, got: {error}. {error.remedy}") from None
