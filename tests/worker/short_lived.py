"""A worker that imports this replaces its connections all the time."""

from django_backwave.worker.database import connections

connections.LONGEST_LIFE = connections.KEEP_FOR = 0.3
