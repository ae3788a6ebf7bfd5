"""The *flush*: the job that sends a sequence's messages, each after the previous one was confirmed.

A flush never snoozes and never fails. If it can't continue, it enqueues a new flush for later and ends. The
reason is that the flush's key only prevents duplicates while the job has not started. A snoozed flush counts
as started, so each further publish would enqueue another.
"""

from datetime import datetime
from functools import partial
from typing import Any

from django_backwave.amqp import current_link
from django_backwave.amqp import reads as messages
from django_backwave.amqp.store import message_sequences as outgoing
from django_backwave.amqp.store.message_sequences import SendOutcome
from django_backwave.base.durations import seconds_between
from django_backwave.client.builtin_jobs import builtin_job, new_job
from django_backwave.client.context import JobContext
from django_backwave.core.bounds import MAX_FAILURES
from django_backwave.core.bridge import FLUSH, MESSAGES, SEQUENCE, Outbound
from django_backwave.core.keys import Intent, OnConflict, Window
from django_backwave.core.work import NewJob
from django_backwave.models import Outgoing
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import failpoint

#: How long to wait for RabbitMQ to confirm a message. It is short, because a transaction is open meanwhile.
CONFIRM_TIMEOUT_SECONDS = 5.0

#: The shortest and the longest delay before a sequence is tried again after a message could not be sent.
MIN_RETRY_SECONDS = 2.0
MAX_RETRY_SECONDS = 300.0

#: The most messages that one job sends. It then enqueues a new job, so that other sequences get a turn.
MAX_MESSAGES_PER_FLUSH = 1_000

#: If the job that sends a sequence was cancelled, a new one is enqueued once a message has waited this long.
REPLACE_FLUSH_AFTER_SECONDS = 600.0


def new_flush_job(sequence: str, **fields: Any) -> NewJob:
    """Build the job that sends a sequence's messages. Its key allows one unstarted job per sequence."""
    intent = Intent(SEQUENCE + sequence, OnConflict.RETURN, Window.PENDING, frozenset([FLUSH]))
    return new_job(flush, sequence, intent=intent, **fields)


@builtin_job(FLUSH, MESSAGES, max_attempts=MAX_FAILURES)
def flush(context: JobContext, sequence: str) -> None:
    """Send the messages of a sequence in order."""
    using, due = context.database, None
    for _ in range(MAX_MESSAGES_PER_FLUSH):
        context.raise_if_stopped()
        if (row := outgoing.first_message(sequence, using=using)) is None:
            return
        outcome = outgoing.send(row, partial(_send_and_describe_error, row, context), using=using)
        if outcome is not SendOutcome.GONE:
            due = _next_try_at(row, outcome, clock.read(using))
            break
    outgoing.enqueue_flush_jobs(
        [new_flush_job(sequence, run_after=due, headers=context._claimed.headers)], using=using
    )


def _send_and_describe_error(row: Outgoing, context: JobContext) -> str | None:
    link = current_link.get_link()
    [error] = link.send(
        [Outbound(**row.message)], within=CONFIRM_TIMEOUT_SECONDS, waits=context.raise_if_stopped
    )
    failpoint("publish: confirmed")
    if error is None:
        return None
    line = "action=sequence_stuck sequence=%s error=%s: %s"
    current_link.logger.warning(line, row.sequence, type(error).__name__, error)
    return f"{type(error).__name__}: {error}"


def _next_try_at(row: Outgoing, outcome: SendOutcome, now: datetime) -> datetime:
    """Return when to try again to send a sequence's first message.

    After a refusal, the delay grows with the message's age. If another job had locked the message, the delay
    is short, because that job's worker may have died.
    """
    seconds = MIN_RETRY_SECONDS if outcome is SendOutcome.LOCKED else seconds_between(row.created_at, now) / 2
    return clock.add_seconds(now, min(max(seconds, MIN_RETRY_SECONDS), MAX_RETRY_SECONDS))


def enqueue_missing_flushes(*, after: str, using: str) -> str:
    """Enqueue a job for each sequence that has old messages but no job to send them.

    The search starts after the sequence named ``after``. Return where to start the next search.
    """
    found, after = messages.find_sequences_without_job(REPLACE_FLUSH_AFTER_SECONDS, after=after, using=using)
    outgoing.enqueue_flush_jobs_skip_locked([new_flush_job(each) for each in found], using=using)
    return after
