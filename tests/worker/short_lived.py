"""A worker that imports this replaces its connections all the time."""

from django_backwave.worker.database import connections

connections.MAX_AGE_SECONDS = connections.REPLACE_RETRY_SECONDS = 0.3
