"""The engine for SQLite, MariaDB and MySQL: a few ORM statements in one transaction."""
