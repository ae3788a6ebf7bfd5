"""Handlers that use the driver that Django has chosen."""

from django.db import connection, transaction
from django.db.backends.postgresql.psycopg_any import sql

from django_backwave import job


@job(name="execute-composed")
def execute_composed(template):
    with connection.cursor() as cursor:
        cursor.execute("SHOW search_path")
        [path] = cursor.fetchone()
        cursor.execute(sql.SQL(template).format(sql.Identifier("tenant")))
    return path


@job(name="read-then-change-driver")
def read_then_change_driver():
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid(), current_setting('transaction_read_only')")
        row = cursor.fetchone()
    connection.connection.readonly = True
    return list(row)
