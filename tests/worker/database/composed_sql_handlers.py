"""A handler that composes its SQL with the driver that Django has chosen."""

from django.db import connection
from django.db.backends.postgresql.psycopg_any import sql

from django_backwave import job


@job(name="execute-composed")
def execute_composed(template):
    with connection.cursor() as cursor:
        cursor.execute("SHOW search_path")
        [path] = cursor.fetchone()
        cursor.execute(sql.SQL(template).format(sql.Identifier("tenant")))
    return path
