"""Logs and counts the messages that are skipped as duplicates, and warns if their content differs."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import NamedTuple
from uuid import UUID

from django_backwave.amqp.current_link import logger
from django_backwave.amqp.incoming import Message
from django_backwave.amqp.store import inbox
from django_backwave.core.bridge import PROPERTIES
from django_backwave.store import tally


class Duplicate(NamedTuple):
    """A skipped message: its id, the id of the original's ``Received`` row, and its own digest."""

    id: str
    row: UUID
    digest: int


def record_duplicates(queue: str, duplicates: Sequence[Duplicate], *, using: str) -> None:
    """Compare duplicates with their originals, count them, and log each."""
    first = _digests_of_originals({each.row for each in duplicates}, using)
    differs = [first.get(each.row, each.digest) != each.digest for each in duplicates]
    tally.count_duplicate_messages(
        queue, same=differs.count(False), different=differs.count(True), using=using
    )
    for copy, is_different in zip(duplicates, differs, strict=True):
        if is_different:
            logger.warning(
                "action=copy_differs queue=%s message=%s: it is left out, although its body, type or routing "
                "key differs from the first message with this id. If it is no copy, give it an id of its own "
                "and send it again",
                queue,
                copy.id,
            )
        else:
            logger.info("action=copy_left_out queue=%s message=%s", queue, copy.id)


def _digests_of_originals(rows: Collection[UUID], using: str) -> dict[UUID, int]:
    """Return the digests of the original messages, whether those were applied or are still in their jobs."""
    found = inbox.read_digests(rows, using=using)
    for row, job in inbox.jobs_of_messages({*rows} - found.keys(), using=using).items():
        with suppress(LookupError, TypeError, ValueError, AttributeError):  # skip a job with corrupted data
            properties = (job.headers or {}).get(PROPERTIES, {})
            found[row] = Message.from_stored(job.payload["args"][0], properties).digest()
    return found
