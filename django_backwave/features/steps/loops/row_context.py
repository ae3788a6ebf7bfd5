"""Gives an atomic loop's ``on_commit`` callbacks the context variables that their own row has left.

The callbacks stay in the handler's context, and the row's values are swapped into it. In a copy, tokens would
be invalid, and a callback's changes would be lost.

A variable may instead collect the work of a whole batch for one callback, and a swap would lose that work. So
a variable is left alone if a callback changes it, or if later rows add items to it. All are left alone while
only each batch's first row has callbacks, because those may be registered once per transaction.

A number may be a row's tenant or the batch's total, and nothing tells them apart. So a value that is or holds
one is never swapped either. Instead, the batch ends after each row with callbacks, which is right for both.
"""

from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context, ContextVar, Token, copy_context
from dataclasses import fields, is_dataclass
from datetime import tzinfo
from functools import partial
from typing import Any, NamedTuple

from django.utils import timezone, translation


class RowContext(NamedTuple):
    """What a row has left. Django's language and time zone are apart, because a row can unset them."""

    variables: Context
    language: str | None
    time_zone: tzinfo


def capture_row_context() -> RowContext:
    """Return the context of the row that has just ended."""
    return RowContext(copy_context(), translation.get_language(), timezone.get_current_timezone())


class RowContexts:
    """Puts each row's context in force again for its callbacks."""

    def __init__(self) -> None:
        self._after_last_row = Context()
        self._is_first_row = True
        self._only_first_rows_have_callbacks = True
        self._rows_change_a_quantity = False
        self._set_by_rows: set[ContextVar[Any]] = set()
        self._seen_callbacks: set[object] = set()
        self._collecting: set[ContextVar[Any]] = set()
        #: Whether the last row's callbacks must run before another row does.
        self.must_end_batch = False

    def begin_batch(self) -> None:
        """Note the values from before the batch's first row."""
        self._after_last_row, self._is_first_row = copy_context(), True

    def note_row(self, callbacks: Sequence[Callable[[], object]]) -> None:
        """Note the values and the callbacks that the row that has just ended has left."""
        before, self._after_last_row = self._after_last_row, copy_context()
        changed = _changed_variables(before, self._after_last_row)
        self._rows_change_a_quantity = self._rows_change_a_quantity or any(
            _holds_quantity(later)
            for each in changed
            for _, later in _changed_values(each, before.get(each), self._after_last_row.get(each))
        )
        if not changed <= self._set_by_rows:
            self._set_by_rows |= changed
            self._seen_callbacks.clear()
        self.must_end_batch = False
        if callbacks:
            # Each callback must first show, without a swap, whether it changes the rows' variables too. If it
            # reset a swapped total, the earlier rows would be counted twice.
            functions = tuple(map(_identify_function, callbacks))  # one decorator may wrap several of them
            needs_trial = bool(self._set_by_rows) and functions not in self._seen_callbacks
            self._seen_callbacks.add(functions)
            self.must_end_batch = needs_trial or self._rows_change_a_quantity
            self._only_first_rows_have_callbacks &= self._is_first_row
        self._is_first_row = False

    @contextmanager
    def restored(self, row: RowContext) -> Iterator[None]:
        """Run one callback with its row's values."""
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
                self._collecting |= _changed_variables(before, copy_context())

    def _swap_in(self, row_values: Context) -> list[Token[Any]]:
        if self._only_first_rows_have_callbacks:
            return []
        tokens = []
        for variable in _changed_variables(row_values, self._after_last_row) - self._collecting:
            with suppress(LookupError):  # the row hasn't set it, and it has no default
                value = row_values.run(variable.get)
                changes = _changed_values(variable, value, self._after_last_row.get(variable))
                if any(_may_be_collecting(earlier, later) for earlier, later in changes):
                    self._collecting.add(variable)
                else:
                    tokens.append(variable.set(value))
        return tokens


def _identify_function(callback: Callable[[], object]) -> object:
    """Return what all rows' copies of one lambda, method or ``partial`` have in common."""
    function = callback.func if isinstance(callback, partial) else callback
    return getattr(function, "__code__", type(function))


def _changed_variables(before: Context, after: Context) -> set[ContextVar[Any]]:
    """Compare by identity, because the ``==`` of a project's value may be slow, or raise."""
    unset = object()
    return {each for each in (*before, *after) if before.get(each, unset) is not after.get(each, unset)}


def _changed_values(variable: ContextVar[Any], earlier: Any, later: Any) -> list[tuple[Any, Any]]:
    """Return a changed variable's two values, or those of each changed attribute of asgiref's ``Local``."""
    if variable.name != "asgiref.local":
        return [(earlier, later)]
    # A ``Local`` keeps all its attributes in one dict, which newer versions of asgiref wrap in an object.
    earlier, later = getattr(earlier, "data", earlier or {}), getattr(later, "data", later)
    if not (isinstance(earlier, dict) and isinstance(later, dict)):
        return []
    return [(earlier.get(name), value) for name, value in later.items() if earlier.get(name) is not value]


def _is_quantity(value: Any) -> bool:
    """Whether a value can be added to, and is no collection: a number, a date or an amount of money."""
    kind = type(value)  # ``isinstance`` would evaluate a lazy object
    return kind is not bool and hasattr(kind, "__add__") and not issubclass(kind, Sized)


def _holds_quantity(value: Any) -> bool:
    """Whether a value is a quantity, or is a dict, a named tuple or a dataclass with one in a field."""
    kind = type(value)
    if issubclass(kind, dict):
        return any(map(_is_quantity, dict.values(value)))
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return any(map(_is_quantity, value))
    if is_dataclass(kind):
        return any(_is_quantity(getattr(value, field.name, None)) for field in fields(kind))
    return _is_quantity(value)


def _may_be_collecting(earlier: Any, later: Any) -> bool:
    return (_holds_quantity(earlier) and _holds_quantity(later)) or _has_grown(earlier, later)


def _has_grown(earlier: Any, later: Any) -> bool:
    """Whether a built-in collection has kept its items, and has gained more."""
    kind = type(earlier)
    if (
        kind is not type(later)
        or kind not in (tuple, list, set, frozenset, dict)
        or len(earlier) >= len(later)
    ):
        return False
    if kind is dict:
        # An empty dict is more likely to mean "no tenant" than "nothing collected yet".
        return bool(earlier) and all(later.get(key) is value for key, value in earlier.items())
    if kind in (set, frozenset):
        return bool(earlier < later)
    return all(old is new for old, new in zip(earlier, later, strict=False))
