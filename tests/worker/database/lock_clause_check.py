"""Makes a worker refuse a join with FOR UPDATE that doesn't say which table it locks, as pretix does."""

import os
import sys

from django.db.backends.signals import connection_created
from django.dispatch import receiver


def exit_at_unnamed_lock(execute, sql, *rest):
    plain = sql.replace("FOR NO KEY UPDATE", "FOR UPDATE")
    if "JOIN" in plain and plain.count("FOR UPDATE") > plain.count("FOR UPDATE OF"):
        sys.stderr.write(f"A lock without OF: {sql}\n")
        os._exit(3)  # the worker would retry after an exception
    return execute(sql, *rest)


@receiver(connection_created)
def install(connection, **_):
    connection.execute_wrappers.insert(0, exit_at_unnamed_lock)
