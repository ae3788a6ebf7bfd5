"""What the ORM's queries and PostgreSQL's SQL for sequences must agree on."""

from uuid import UUID

from django_backwave.core.states import CANCELLED, SUCCEEDED
from django_backwave.models import Key

#: The states in which a job has left its sequence.
LEFT_STATES = (SUCCEEDED, CANCELLED)

#: The most entries that are searched for one sequence's head at a time.
DEEP_SEARCH_SIZE = 1000


def row_id_for(name: str) -> UUID:
    """Return the id of a sequence's row."""
    return Key.id_of("", name)
