"""Defines ``Step``, an entry in ``@job(steps=...)`` with its own options, and validates that list."""

from datetime import timedelta
from typing import Any, Self

from django_backwave.base.reprs import short_repr
from django_backwave.client.name_checks import check_declared_step_name
from django_backwave.core.bounds import MAX_FAILURES, MAX_SECONDS, MIN_SECONDS
from django_backwave.core.policy import seconds_in_range
from django_backwave.core.real_numbers import to_plain_number
from django_backwave.exceptions import InvalidJob


class Step(str):
    """Declares a step with its own timeout or ``max_attempts``. It is a string, equal to ``word``.

    If the last attempt of such a step times out or crashes, the handler gets StepFailed.

    Args:
        word: The step's name, without a suffix.
        timeout: Seconds or a timedelta for which its function may run, within the job's own timeout.
        max_attempts: How many failures make the step fail permanently. Default: the job's.

    Example:
        >>> @job(takes_context=True, steps=["charge", Step("ship", timeout=30, max_attempts=3)])
        ... def fulfil(context, order_id): ...
        >>> fulfil.steps[1].max_attempts
        3
    """

    __slots__ = ("max_attempts", "timeout")
    max_attempts: int | None
    timeout: float | None

    def __new__(
        cls, word: str, *, timeout: float | timedelta | None = None, max_attempts: int | None = None
    ) -> Self:
        """Create the step. Raises InvalidJob if its name or one of its options is invalid."""
        step = super().__new__(cls, check_declared_step_name(word, "The word of a Step"))
        step.timeout = (
            None if timeout is None else seconds_in_range(timeout, least=MIN_SECONDS, below=MAX_SECONDS)
        )
        if timeout is not None and step.timeout is None:
            raise InvalidJob(
                f"timeout of the step {word!r} must be from {MIN_SECONDS} to {MAX_SECONDS:,} seconds or a "
                f"timedelta, got {short_repr(timeout)}."
            )
        max_attempts = to_plain_number(max_attempts)
        if max_attempts is not None and not (type(max_attempts) is int and 1 <= max_attempts < MAX_FAILURES):
            raise InvalidJob(
                f"max_attempts of the step {word!r} must be a whole number from 1 to {MAX_FAILURES - 1:,}, "
                f"got {short_repr(max_attempts)}."
            )
        step.max_attempts = max_attempts
        return step


def parse_steps(value: Any, what: str) -> tuple[str, ...]:
    """Validate the ``steps`` of ``@job``. A Step without options becomes a string. Raises InvalidJob."""
    if not isinstance(value, tuple | list):
        raise InvalidJob(
            f"{what} must be a list or tuple of step names, got {short_repr(value)}. "
            'For example: ["charge", "ship"].'
        )
    words: dict[str, str] = {}
    for each in value:
        has_options = isinstance(each, Step) and (each.timeout or each.max_attempts)
        word = each if has_options else check_declared_step_name(each, f"A name in {what}")
        if word in words and (has_options or isinstance(words[word], Step)):
            raise InvalidJob(f"{what} has {str(word)!r} twice, and so two sets of options. Name it once.")
        words[word] = word
    return tuple(words.values())
