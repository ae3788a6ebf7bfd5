"""REPEATABLE READ on MariaDB and MySQL, with the same behaviour in every version."""

import pytest


def use_repeatable_read(cursor, *, snapshot_isolation, whole_session=True):
    """Change the cursor's session. MariaDB 11.8 has snapshot isolation by default, and 10.11 as an option."""
    cursor.execute("SHOW VARIABLES LIKE 'innodb_snapshot_isolation'")
    if cursor.fetchone():
        cursor.execute("SET innodb_snapshot_isolation = %s", [snapshot_isolation])
    elif snapshot_isolation:
        pytest.skip("needs innodb_snapshot_isolation")
    scope = "SESSION TRANSACTION" if whole_session else "TRANSACTION"
    cursor.execute(f"SET {scope} ISOLATION LEVEL REPEATABLE READ")
