"""The job that sends messages. A refusal by RabbitMQ counts as a failure, but an outage does not."""

from collections.abc import Mapping
from typing import Any

from django_backwave.amqp import current_link
from django_backwave.client.builtin_jobs import builtin_job, new_job
from django_backwave.client.context import JobContext
from django_backwave.core.bridge import MESSAGES, PUBLISH, Outbound, snooze_seconds, trace_headers_in
from django_backwave.core.policy import Backoff
from django_backwave.exceptions import BrokerUnavailable, Snooze
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.enqueue import enqueue

CONFIRM_TIMEOUT_SECONDS = 30.0

#: The longest wait between two tries while RabbitMQ accepts no messages.
MAX_SNOOZE_SECONDS = 300.0


def with_trace_headers(message: Outbound, job_headers: Mapping[str, Any]) -> Outbound:
    """Return a message with the trace headers of its job, unless the caller has already set a trace."""
    if (
        not job_headers
        or not (trace := trace_headers_in(job_headers))
        or trace_headers_in(message.headers or {})
    ):
        return message
    return message._replace(headers={**trace, **(message.headers or {})})


@builtin_job(PUBLISH, MESSAGES, max_attempts=20, backoff=Backoff(cap=600))
def send(context: JobContext, messages: list[dict[str, Any]]) -> None:
    """Send messages to RabbitMQ. If only some succeed, enqueue new jobs for the rest, with the same ids."""
    outbound = [with_trace_headers(Outbound(**each), context.headers) for each in messages]
    answers = current_link.get_link().send(
        outbound, within=CONFIRM_TIMEOUT_SECONDS, waits=context.raise_if_stopped
    )
    failpoint("publish: confirmed")
    failed = [(message, error) for message, error in zip(messages, answers, strict=True) if error]
    later = [message for message, error in failed if isinstance(error, BrokerUnavailable)]
    if not failed:
        return
    if len(later) == len(messages):
        current_link.logger.warning("action=message_put_off job=%s error=%s", context.job_id, failed[0][1])
        raise Snooze(
            snooze_seconds(context.attempt, longest=MAX_SNOOZE_SECONDS, jitter=clock.random_fraction())
        )
    if len(messages) == 1:
        raise failed[0][1]
    refused = [[message] for message, error in failed if not isinstance(error, BrokerUnavailable)]
    jobs = [new_job(send, group, headers=context._claimed.headers) for group in (*refused, later) if group]
    with context.atomic() as done:
        enqueue.insert_many(jobs, using=context.database)
        done.output = {"confirmed": len(messages) - len(failed), "left_to_new_jobs": len(failed)}
