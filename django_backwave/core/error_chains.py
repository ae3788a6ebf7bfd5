"""Reads and annotates exceptions of the project's code, whose classes may behave in any way."""

from collections.abc import Iterator
from contextlib import suppress


def walk_error_chain(
    error: BaseException, *, until: BaseException | None = None, with_contexts: bool = True
) -> Iterator[BaseException]:
    """Yield an exception, its causes, its contexts and its group members, each once.

    ``until`` is left out, and so are the exceptions that are only reached through it.
    """
    seen = {id(until)}
    left: list[BaseException | None] = [error]
    while left:
        if (each := left.pop()) is None or id(each) in seen:
            continue
        seen.add(id(each))
        left += [each.__cause__, each.__context__ if with_contexts else None]
        left += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        yield each


def add_error_note(error: BaseException, text: str) -> None:
    """Add a line to the traceback of an error, if the error allows it. Never raises."""
    with suppress(Exception):  # it may be a frozen dataclass, or have a ``__getattr__`` that raises
        error.add_note(text)
