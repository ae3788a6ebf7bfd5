"""Other values for the package's constants, which several tests pass as `worker(overrides=...)`."""

#: Soon give up on a handler that keeps the database to itself, and on a server that does not answer.
QUICK_WATCHDOG = {
    "django_backwave.worker.watchdog.WRITE_LOCK_GRACE_SECONDS": 1.5,
    "django_backwave.worker.watchdog.UNRESPONSIVE_MARGIN_SECONDS": 2.0,
}

#: Wait longer than any test does: for the worker's statements, and for a handler that has timed out.
LONG_TIMEOUTS = {
    "django_backwave.worker.database.sessions.MAX_STATEMENT_SECONDS": 600.0,
    "django_backwave.core.driver.held_attempts.TIMEOUT_GRACE": 600.0,
}

#: Only for handlers that ignore their timeout. On a busy machine, one that obeys can take longer than this.
QUICK_TIMEOUT_GRACE = {"django_backwave.core.driver.held_attempts.TIMEOUT_GRACE": 0.7}

SHORT_LIVED_CONNECTIONS = {
    "django_backwave.worker.database.connections.MAX_AGE_SECONDS": 0.3,
    "django_backwave.worker.database.connections.REPLACE_RETRY_SECONDS": 0.3,
}

FREQUENT_TALLY_WRITES = {
    "django_backwave.worker.tally_writer.WRITE_INTERVAL_SECONDS": 0.2,
    "django_backwave.worker.tally_writer.SHUTDOWN_WAIT_SECONDS": 60.0,
}

QUICK_TAKEOVER = {"django_backwave.worker.maintenance.takeover.SHORTENED_LEASE_SECONDS": 1.0}
