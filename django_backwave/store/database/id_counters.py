"""Finds tables whose next id is not above their rows' ids, as after a copy by logical replication."""

from django.apps import apps
from django.db import connections
from django.db.models import AutoField

from django_backwave.store.database.locking import is_postgres

#: Returns each table whose rows and counter this user may read, with the counter's name. It asks the catalog,
#: because a refused statement would end the transaction, and be logged.
_READABLE_COUNTERS_SQL = """
    SELECT name, counter
      FROM unnest(%s::text[]) AS name, pg_get_serial_sequence(to_regclass(name)::text, 'id') AS counter
     WHERE has_table_privilege(to_regclass(name), 'SELECT') AND has_sequence_privilege(counter, 'SELECT')
"""


def find_lagging_counters(*, using: str) -> list[str]:
    """Return the names of our tables whose id counter is behind. Unreadable counters are left out."""
    if not is_postgres(using):
        return []  # the other databases raise a counter whenever a row arrives with a higher id
    models = apps.get_app_config("django_backwave").get_models()
    tables = {each._meta.db_table for each in models if isinstance(each._meta.pk, AutoField)}
    with connections[using].cursor() as cursor:
        cursor.execute(_READABLE_COUNTERS_SQL, [sorted(tables)])
        # Rows come from the statement's snapshot, and counters are read later. So an insert that happens
        # meanwhile can't make a counter seem behind.
        selects = [
            f"SELECT '{table}' FROM {counter} "
            f"WHERE last_value + is_called::int <= (SELECT max(id) FROM {table})"
            for table, counter in cursor.fetchall()
        ]
        if not selects:
            return []
        cursor.execute(" UNION ALL ".join(selects))
        return sorted(table for [table] in cursor.fetchall())


def describe_remedy(using: str) -> str:
    """Return the advice for counters that are behind."""
    option = "" if using == "default" else f" --database {using}"
    return (
        "Stop the workers, and run the SQL that this prints: "
        f"manage.py sqlsequencereset django_backwave{option}"
    )
