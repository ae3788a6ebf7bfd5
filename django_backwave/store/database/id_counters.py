"""Finds tables whose next id is not above their rows' ids, as after a copy by logical replication."""

from typing import NamedTuple

from django.apps import apps
from django.db import connections
from django.db.models import AutoField

from django_backwave.models import JobSequence, SequenceEntry
from django_backwave.store.database.locking import is_postgres
from django_backwave.store.database.privileges import is_read_denied

#: Returns each table with its counter's name, and whether this user may read both. It asks the catalog,
#: because a refused statement would end the transaction, and be logged.
_COUNTERS_SQL = """
    SELECT name, counter,
           has_table_privilege(to_regclass(name), 'SELECT') AND has_sequence_privilege(counter, 'SELECT')
      FROM unnest(%s::text[]) AS name, pg_get_serial_sequence(to_regclass(name)::text, 'id') AS counter
     WHERE counter IS NOT NULL
"""


class CounterReport(NamedTuple):
    """The tables whose id counter is behind, and those whose rows or counter this user may not read."""

    lagging: list[str]
    unreadable: list[str]


def inspect_counters(*, using: str) -> CounterReport:
    """Compare the id counter of each of our tables with its rows."""
    if not is_postgres(using):
        # The other databases raise a counter whenever a row arrives with a higher id.
        return CounterReport([], [])
    models = set(apps.get_app_config("django_backwave").get_models())
    # A project without sequences needs no privileges on their tables.
    models -= {each for each in (JobSequence, SequenceEntry) if is_read_denied(each, using=using)}
    tables = {each._meta.db_table for each in models if isinstance(each._meta.pk, AutoField)}
    with connections[using].cursor() as cursor:
        cursor.execute(_COUNTERS_SQL, [sorted(tables)])
        counters = cursor.fetchall()
        unreadable = sorted(table for table, _, is_readable in counters if not is_readable)
        # Rows come from the statement's snapshot, and counters are read later. So an insert that happens
        # meanwhile can't make a counter seem behind.
        selects = [
            f"SELECT '{table}' FROM {counter} "
            f"WHERE last_value + is_called::int <= (SELECT max(id) FROM {table})"
            for table, counter, is_readable in counters
            if is_readable
        ]
        if not selects:
            return CounterReport([], unreadable)
        cursor.execute(" UNION ALL ".join(selects))
        return CounterReport(sorted(table for [table] in cursor.fetchall()), unreadable)


def describe_remedy(using: str) -> str:
    """Return the advice for counters that are behind."""
    option = "" if using == "default" else f" --database {using}"
    return (
        "Stop the workers. Then, as the tables' owner, run the SQL that this prints: "
        f"manage.py sqlsequencereset django_backwave{option}"
    )
