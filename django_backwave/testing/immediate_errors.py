"""Keeps the errors of the immediate mode's jobs until their test or block ends.

An enqueue must not raise them. In production its caller never sees them, and in a test the caller could
catch them, or take a job's ``Http404`` for its own. The pytest plugin imports this module, so it must not
import Django.
"""

from contextlib import suppress


class JobErrors:
    """The errors that the jobs of one use of the mode have raised, and that no test has reported yet."""

    def __init__(self) -> None:
        self._errors: list[BaseException] = []

    def add(self, error: BaseException) -> None:
        """Keep an error."""
        self._errors.append(error)

    def pop_all(self) -> list[BaseException]:
        """Return the errors, oldest first, and forget them."""
        errors, self._errors = self._errors, []
        return errors


#: The errors of each mode that has begun and not ended.
of_active_modes: list[JobErrors] = []


def raise_errors_of_active_modes() -> None:
    """Raise the errors that have been kept so far. Call this when a test ends and the mode continues."""
    raise_job_errors([error for errors in of_active_modes for error in errors.pop_all()])


def raise_job_errors(errors: list[BaseException]) -> None:
    """Raise the first error. If classes differ, raise a group, so that ``assertRaises`` hides none."""
    __tracebackhide__ = True  # for pytest
    if not errors:
        return
    first, *others = errors
    if any(type(other) is not type(first) for other in others):
        raise BaseExceptionGroup("Jobs have failed in the immediate mode", errors)
    if others:
        with suppress(AttributeError, TypeError):  # a frozen dataclass takes no note
            first.add_note(f"{len(errors):,} attempts have failed with this class. The last: {others[-1]!r}")
    raise first
