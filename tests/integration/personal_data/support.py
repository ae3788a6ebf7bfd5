"""Keys, and searches of the whole database and of a process's error reports."""

import re
from base64 import urlsafe_b64encode

from django.db import connections

#: The text that must not be in the database.
MARKER = "zq-marker-7"

OLD_KEY, NEW_KEY = (urlsafe_b64encode(letter * 32).decode() for letter in (b"o", b"n"))

#: Matches an error's message, also where JSON has escaped the placeholder's last characters.
MASKED_ERROR = re.compile(r"([\w-]+) refused Secret\(")


def use_keys(settings, *keys):
    settings.BACKWAVE = {**getattr(settings, "BACKWAVE", {}), "ENCRYPTION_KEYS": list(keys)}


def columns_with_marker(using="default"):
    """Return each "table.column" of any app in which a row has the marker."""
    connection, found = connections[using], set()
    with connection.cursor() as cursor:
        for table in connection.introspection.table_names(cursor):
            cursor.execute(f"SELECT * FROM {connection.ops.quote_name(table)}")  # noqa: S608
            names = [f"{table.split('backwave_')[-1]}.{column[0]}" for column in cursor.description]
            for row in cursor.fetchall():
                found.update(name for name, value in zip(names, row, strict=True) if MARKER in str(value))
    return found


def reports(process, channel):
    return "\n".join(line for line in process.lines if line.startswith(f"{channel}: "))


def places_reported_in(process, channel):
    return set(MASKED_ERROR.findall(reports(process, channel)))
