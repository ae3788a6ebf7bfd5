"""Notices when a loop reaches a row that its own function has created."""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from django.db import connections
from django.db.models import AutoField, Model
from django.db.models.signals import post_save

from django_backwave.store.database.execute_wrappers import temporary_execute_wrapper
from django_backwave.worker.running.guards.write_guard import Execute

#: How many new rows one attempt remembers. A loop that feeds itself meets one of its first ones soon enough.
MAX_REMEMBERED_ROWS = 50_000

#: Matches what follows the table's name in the SQL of a plain ``bulk_create()``. With a clause for conflicts,
#: the rows may have existed before, and with an expression, the parameters don't line up with the columns.
_PLAIN_BULK_INSERT = re.compile(
    r" \((?P<columns>[^()]+)\) "
    r"(?:VALUES (?:[(), ]|%s)++|SELECT \* FROM (?P<arrays>UNNEST)\((?!.* ON CONFLICT).*)"
    r"(?:RETURNING .*)?"
)

_watching: ContextVar["CreatedRows | None"] = ContextVar("backwave_loop_created_rows", default=None)


class CreatedRows:
    """The keys of the rows that a loop's function has inserted into the loop's table in this attempt."""

    def __init__(self, model: Any, using: str) -> None:
        self._model: type[Model] = model._meta.concrete_model
        self._fields: Sequence[Any] = self._model._meta.pk_fields
        self._using = using
        self._key_hashes: set[int] = set()
        # An automatic key is higher than the loop's last key, so the loop never reaches such a row.
        self.is_needed = not isinstance(self._model._meta.pk, AutoField)
        if self.is_needed:
            post_save.connect(_note_saved_row)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Remember the rows that the block creates."""
        if not self.is_needed or len(self._key_hashes) >= MAX_REMEMBERED_ROWS:
            yield
            return
        token = _watching.set(self)
        try:
            with temporary_execute_wrapper(connections[self._using], self._note_bulk_insert):
                yield
        finally:
            _watching.reset(token)

    def includes_any(self, rows: Iterable[Model]) -> bool:
        """Whether one of these rows is among the remembered ones."""
        return bool(self._key_hashes) and any(self._hash_key_of(row) in self._key_hashes for row in rows)

    def stop_watching(self) -> None:
        """Forget all rows, and remember no more."""
        self.is_needed = False
        self._key_hashes.clear()

    def note_created_instance(self, row: Model, using: str) -> None:
        """Remember a row that ``save()`` has inserted, if it is in the loop's table."""
        if using == self._using and isinstance(row, self._model):
            with suppress(Exception):  # on MySQL, a key from ``db_default`` is still an expression
                self._remember(self._hash_key_of(row))

    def _note_bulk_insert(
        self, run: Execute, sql: Any, params: Any, many: bool, context: dict[str, Any]
    ) -> Any:
        """Read the new keys from an INSERT, because ``bulk_create()`` sends no signal."""
        result = run(sql, params, many, context)
        if isinstance(sql, str) and isinstance(params, tuple | list) and not many:
            for key in self._inserted_keys(sql, params):
                self._remember(_hash_key(key))
        return result

    def _inserted_keys(self, sql: str, params: Sequence[Any]) -> Iterable[Sequence[Any]]:
        quote = connections[self._using].ops.quote_name
        start = f"INSERT INTO {quote(self._model._meta.db_table)}"
        if not (sql.startswith(start) and (match := _PLAIN_BULK_INSERT.fullmatch(sql, len(start)))):
            return ()
        columns = match["columns"].split(", ")
        if match["arrays"]:
            values = {name: each for name, each in zip(columns, params, strict=False) if type(each) is list}
        else:
            values = {name: list(params[index :: len(columns)]) for index, name in enumerate(columns)}
        return zip(*(values.get(quote(field.column), ()) for field in self._fields), strict=False)

    def _hash_key_of(self, row: Model) -> int:
        connection = connections[self._using]
        return _hash_key(
            field.get_db_prep_value(field.value_from_object(row), connection) for field in self._fields
        )

    def _remember(self, key_hash: int) -> None:
        if len(self._key_hashes) < MAX_REMEMBERED_ROWS:
            self._key_hashes.add(key_hash)


def _hash_key(database_values: Iterable[Any]) -> int:
    return hash(tuple(map(str, database_values)))


def _note_saved_row(instance: Model, created: bool = False, using: str = "", **_: Any) -> None:
    if created and (created_rows := _watching.get()) is not None:
        created_rows.note_created_instance(instance, using)
