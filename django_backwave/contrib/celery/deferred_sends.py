"""Holds back the retries, replacements and next steps that a running task sends.

They are written in the same transaction as the task's outcome, and so exactly once.
The one exception is ``_write_retry_early`` in ``task_execution.py``.
"""

from typing import Any

from celery import states

from django_backwave.client.context import JobContext
from django_backwave.contrib.celery import private_api, project, sending
from django_backwave.contrib.celery.definitions import CHORD_UNLOCK_TASK
from django_backwave.contrib.celery.messages import Message
from django_backwave.contrib.celery.sending import OutgoingTask
from django_backwave.core.keys import Intent, OnConflict, Window
from django_backwave.store.enqueue.unique import key_locks
from django_backwave.store.running import celery_marks as store
from django_backwave.store.settle.atomic import lock_job


class HeldFollowUps:
    """The held-back retries, replacements and next steps of one task request."""

    def __init__(self, context: JobContext, request: Any) -> None:
        self._context = context
        self._request = request
        self.jobs: list[OutgoingTask] = []
        self.body_has_returned = False  # what Celery sends after the task's function is a next step

    @property
    def has_next_steps(self) -> bool:
        """Whether the task has a chain or a link. A chord's body doesn't count.

        Celery counts a chord's parts only once, so a body that was held back and lost would never be sent
        again.
        """
        given = self._request.request_dict
        return bool((given.get("chain") or given.get("callbacks")) and not given.get("chord"))

    @property
    def continues_the_task(self) -> bool:
        """Whether one of the jobs retries or replaces the task."""
        return any(sending.is_retry_or_replacement(each.message, self._request) for each in self.jobs)

    def intercept(self, outgoing: OutgoingTask) -> bool:
        """Hold back or drop a job that is being sent, and return True. Return False to have it sent now."""
        request = self._request
        is_next = request.task.name == CHORD_UNLOCK_TASK or (self.body_has_returned and self.has_next_steps)
        if is_next or sending.is_retry_or_replacement(outgoing.message, request):
            self.jobs.append(outgoing)
            return True
        is_chords_body = self.body_has_returned and request.request_dict.get("chord")
        return bool(is_chords_body and self._announce_if_revoked(outgoing.message))

    def write(self) -> None:
        """Write the jobs in the open transaction."""
        for outgoing in self.jobs:
            self._inherit_key(outgoing).write(joins=True)

    def _inherit_key(self, outgoing: OutgoingTask) -> OutgoingTask:
        """Pass the task's key on to a retry, or to a replacement that would be its duplicate."""
        own, (message, job, definition) = self._context._claimed, outgoing
        window = definition.call and definition.call.unique_for
        goes_on = job.name == own.name and sending.is_retry_or_replacement(message, self._request)
        is_same = message.headers.get("retries") or (job.queue, job.key) == (own.queue, own.logical_key)
        if not (own.logical_key and goes_on and is_same) or window is Window.PENDING:
            return outgoing
        intent, using = None, self._context.database
        # Don't pass on a window in seconds, because it would restart. Don't wait for the key's lock either:
        # a duplicate's transaction may hold it for long, and the retry could be lost.
        if isinstance(window, Window) and key_locks.try_lock_if_newest(
            own.job_id, job.queue, own.logical_key, using=using
        ):
            # The running job has started, so its PENDING window is over and doesn't block the new job.
            intent = Intent(own.logical_key, OnConflict.RETURN, Window.PENDING, frozenset({job.name}))
        return outgoing._replace(job=job._replace(intent=intent))

    def drop_revoked_steps(self) -> None:
        """Drop the next steps that were revoked before they had a job."""
        self.jobs = [each for each in self.jobs if not self._announce_if_revoked(each.message)]

    def drop_retries_if_cancelled(self) -> bool:
        """Drop a cancelled or revoked task's retries and replacements. Return True if it had any."""
        if not self.continues_the_task:
            return False
        lock_job(self._context.job_id, using=self._context.database)
        if not store.is_cancelled_or_revoked(self._context._claimed.key, using=self._context.database):
            return False
        self.jobs = [
            each for each in self.jobs if not sending.is_retry_or_replacement(each.message, self._request)
        ]
        return True

    def _announce_if_revoked(self, message: Message) -> bool:
        """If a message's task was revoked before it had a job, announce the revoke and return True."""
        if message.id == self._request.id:  # its result may still be REVOKED from before a requeue
            return False
        revoked: bool = project.result_state(self._request.task.backend, message.id) == states.REVOKED
        if revoked and message.name in project.app().tasks:
            private_api.announce_revoked(message.request(), "revoked")
        return revoked
