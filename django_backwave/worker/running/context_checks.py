"""Rejects calls of ``context.atomic()`` and ``context.once()`` where their guarantees could not hold."""

from __future__ import annotations

from django_backwave.client import registry
from django_backwave.client.jobs import BackWaveTask
from django_backwave.exceptions import NotAtomic, NotOnce
from django_backwave.store.database.open_transactions import handler_has_transaction
from django_backwave.worker.running.state import AttemptState


def check_atomic_allowed(attempt: AttemptState, task: BackWaveTask) -> None:
    """Raise NotAtomic if the handler may not enter ``context.atomic()`` now."""
    if attempt.steps is not None:
        attempt.steps.reject_atomic_block()
    if task.atomic:
        raise NotAtomic(f"{task.module_path} is atomic as a whole: remove context.atomic().")
    if registry.is_async(task):
        raise NotAtomic(
            f"{task.module_path} is a coroutine function, which no transaction can span. Make it a plain "
            "function, and call coroutines from it with asgiref.sync.async_to_sync."
        )
    if attempt.has_written_success:
        raise NotAtomic(f"{task.module_path} has completed its job already: context.atomic() works once.")
    if handler_has_transaction(attempt.using):
        raise NotAtomic(
            f"{task.module_path} has a transaction open on {attempt.using!r}: context.atomic() must be the "
            "outermost. Leave that block first."
        )


def check_once_allowed(attempt: AttemptState, task: BackWaveTask, name: str) -> None:
    """Raise NotOnce if the mark of ``context.once()`` could not be committed immediately."""
    what = f"context.once({name!r}) in {task.module_path}"
    if task.atomic:
        raise NotOnce(
            f"{what}: an atomic job needs no mark for what it writes, and cannot keep one for other "
            "effects: its own success may yet be rolled back. Enqueue another job for them."
        )
    if attempt.has_written_success:
        raise NotOnce(f"{what}: the job is completed already, so it never runs again.")
    if handler_has_transaction(attempt.using):
        raise NotOnce(
            f"{what}: a transaction is open on {attempt.using!r}. The mark must be committed immediately, "
            "whatever becomes of that transaction. Leave the transaction first."
        )
