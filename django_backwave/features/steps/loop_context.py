"""Gives an atomic loop's ``on_commit`` callbacks the context variables that their own row has left.

The callbacks stay in the handler's context, and the row's values are swapped into it. In a copy, tokens would
be invalid, and a callback's changes would be lost.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context, ContextVar, Token, copy_context
from datetime import tzinfo
from typing import Any, NamedTuple

from django.utils import timezone, translation

type _Variables = set[ContextVar[Any]]


class RowContext(NamedTuple):
    """What a row has left. Django's language and time zone are apart, because a row can unset them."""

    variables: Context
    language: str | None
    time_zone: tzinfo


class RowContexts:
    """Captures the context after rows, and puts it in force again for their callbacks."""

    def __init__(self) -> None:
        self._latest = copy_context()  # as the batch's latest row has left it
        self._set_by_rows: _Variables = set()
        # These are never swapped, because they may collect the work of a whole batch for one callback.
        self._set_by_callbacks: _Variables = set()
        #: Whether a row has set a variable for the first time, and no callback has run since.
        self.has_new_variable = False

    def begin_batch(self) -> None:
        """Note the values from before the batch's first row."""
        self._latest = copy_context()

    def note_row(self, *, are_callbacks_pending: bool) -> None:
        """Note which variables the latest row has changed. That matters only once a callback waits."""
        before, self._latest = self._latest, copy_context()
        if are_callbacks_pending and (new := _changed_variables(before, self._latest) - self._set_by_rows):
            self._set_by_rows |= new
            self.has_new_variable = True

    def capture(self) -> RowContext:
        """Return the context of the row that has just ended."""
        return RowContext(copy_context(), translation.get_language(), timezone.get_current_timezone())

    @contextmanager
    def restored(self, row: RowContext) -> Iterator[None]:
        """Run one callback with its row's values."""
        self.has_new_variable = False
        with ExitStack() as stack:
            for token in self._swap_in(row.variables):
                stack.callback(token.var.reset, token)
            if translation.get_language() != row.language:
                stack.enter_context(translation.override(row.language))
            if timezone.get_current_timezone() != row.time_zone:
                stack.enter_context(timezone.override(row.time_zone))
            before = copy_context()
            try:
                yield
            finally:
                self._set_by_callbacks |= _changed_variables(before, copy_context())

    def _swap_in(self, row_values: Context) -> list[Token[Any]]:
        differing = _changed_variables(row_values, copy_context())
        tokens = []
        for variable in (differing & self._set_by_rows) - self._set_by_callbacks:
            with suppress(LookupError):  # the row hasn't set it, and it has no default
                tokens.append(variable.set(row_values.run(variable.get)))
        return tokens


def _changed_variables(before: Context, after: Context) -> _Variables:
    """Compare by identity, because the ``==`` of a project's value may be slow, or raise."""
    unset = object()
    return {each for each in (*before, *after) if before.get(each, unset) is not after.get(each, unset)}
