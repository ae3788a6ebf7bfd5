"""Sends ``task_enqueued`` in the caller's transaction."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from django.db import DatabaseError, connections, transaction
from django.tasks.signals import task_enqueued

from django_backwave import conf
from django_backwave.base.reprs import short_repr
from django_backwave.base.task_receivers import has_enqueue_receivers, schema_sends_task_signals

if TYPE_CHECKING:
    from django_backwave.client.backend import BackWaveBackend
    from django_backwave.client.results import JobResult


def send_task_enqueued(backend: BackWaveBackend, enqueued: Iterable[JobResult]) -> None:
    """Send ``task_enqueued`` for jobs that were just written."""
    if has_enqueue_receivers():
        for result in (each for each in enqueued if schema_sends_task_signals(each.schema)):
            # Use send_robust: the job is already written, so a receiver's error must not make the
            # enqueue look as if it had failed.
            responses = task_enqueued.send_robust(type(backend), task_result=result)
            _raise_if_transaction_broken(responses, result.database or conf.jobs_database())


def _raise_if_transaction_broken(responses: Iterable[tuple[Any, Any]], using: str) -> None:
    """Raise TransactionManagementError if a receiver has broken the transaction in which the job was written.

    Otherwise Django would silently roll the transaction back at the end of the block.
    """
    connection = connections[using]
    for receiver, response in responses:
        if not isinstance(response, DatabaseError) or not connection.in_atomic_block:
            continue
        if connection.needs_rollback or not connection.is_usable():
            raise transaction.TransactionManagementError(
                f"A receiver of task_enqueued, {short_repr(receiver)}, has failed in the database, and so "
                f"your transaction on {using!r} cannot be committed. "
                "Let it write within a transaction.atomic() of its own."
            ) from response
