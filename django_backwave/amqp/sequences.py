"""The *flush*: the job that sends a sequence's messages, each after the previous one was confirmed.

A flush never snoozes and never fails. If it can't continue, it enqueues one successor and ends. A snoozed
flush would count as started, so each further publish would enqueue another.
"""

from datetime import datetime
from functools import partial
from typing import Any

from django_backwave.amqp import current_link
from django_backwave.amqp import reads as messages
from django_backwave.amqp.store import message_sequences as outgoing
from django_backwave.amqp.store.message_sequences import Head
from django_backwave.base.durations import seconds_between
from django_backwave.client.builtin_jobs import builtin, new_job
from django_backwave.client.context import JobContext
from django_backwave.core.bounds import MOST_FAILURES
from django_backwave.core.bridge import FLUSH, MESSAGES, SEQUENCE, Outbound
from django_backwave.core.keys import Intent, OnConflict, Window
from django_backwave.core.work import NewJob
from django_backwave.models import Outgoing
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import failpoint

#: The wait for a confirm is short, because a transaction is open meanwhile.
CONFIRM_WITHIN = 5.0

#: The bounds of the delay until a successor is due.
SOON = 2.0
LATEST = 300.0

#: The messages that one flush sends before other sequences get a turn.
TURN = 1_000

#: A message whose flush was cancelled gets a new flush when the message is this old.
REVIVE_AFTER = 600.0


def flush_of(sequence: str, **fields: Any) -> NewJob:
    """Return a flush job. Its key allows only one unstarted flush per sequence."""
    intent = Intent(SEQUENCE + sequence, OnConflict.RETURN, Window.PENDING, frozenset([FLUSH]))
    return new_job(flush, sequence, intent=intent, **fields)


@builtin(FLUSH, MESSAGES, max_attempts=MOST_FAILURES)
def flush(context: JobContext, sequence: str) -> None:
    """Send the messages of a sequence in order."""
    using, due = context.database, None
    for _ in range(TURN):
        context.raise_if_stopped()
        if (row := outgoing.first(sequence, using=using)) is None:
            return
        step = outgoing.send(row, partial(_refusal, row, context), using=using)
        if step is not Head.GONE:
            due = _next_try(row, step, clock.read(using))
            break
    outgoing.ensure([flush_of(sequence, run_after=due, headers=context._claimed.headers)], using=using)


def _refusal(row: Outgoing, context: JobContext) -> str | None:
    link = current_link.current()
    [error] = link.send([Outbound(**row.message)], within=CONFIRM_WITHIN, waits=context.raise_if_stopped)
    failpoint("publish: confirmed")
    if error is None:
        return None
    line = "action=sequence_stuck sequence=%s error=%s: %s"
    current_link.logger.warning(line, row.sequence, type(error).__name__, error)
    return f"{type(error).__name__}: {error}"


def _next_try(row: Outgoing, step: Head, now: datetime) -> datetime:
    """Return when to try again. Soon after a lock: its holder is another flush, whose host may have died."""
    seconds = SOON if step is Head.LOCKED else seconds_between(row.created_at, now) / 2
    return clock.after(now, min(max(seconds, SOON), LATEST))


def revive(*, after: str, using: str) -> str:
    """Enqueue a flush for old sequences that have none, and return where the next search begins."""
    found, after = messages.without_flush(REVIVE_AFTER, after=after, using=using)
    outgoing.revive([flush_of(each) for each in found], using=using)
    return after
