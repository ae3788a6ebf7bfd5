"""Sends an operator's event to jobs that wait for it."""

from collections.abc import Iterable
from uuid import UUID

from django_backwave.core.actions import SendResult
from django_backwave.core.states import PENDING
from django_backwave.features.steps.store import events
from django_backwave.store.database import clock
from django_backwave.store.operate import locks
from django_backwave.store.operate.actions import lock_and_read_states, record_actions


def send(
    job_ids: Iterable[UUID], *, name: str, value: str, actor: str = "", using: str
) -> dict[UUID, SendResult]:
    """Send an event to each job that waits for it, unless the job's wait has got an event already.

    So a double click sends one, and two operators can't both answer a ``receive_any()``.
    """
    ids = list(job_ids)
    with locks.lock_jobs(ids, using=using):
        states = lock_and_read_states(ids, using)
        waits = events.awaited_events([job_id for job_id in states if states[job_id] in PENDING], using=using)
        sent = [pk for pk in states if (pk, name) in waits and not _has_awaited_event(pk, waits, using)]
        for job_id in sent:
            events.send(job_id, name, value, using=using)
        record_actions(
            "send_event", dict.fromkeys(sent, name), actor=actor, at=clock.current_time(using), using=using
        )
    return {job_id: SendResult.SENT if job_id in sent else SendResult.NOT_AWAITED for job_id in states}


def _has_awaited_event(job_id: UUID, waits: set[tuple[UUID, str]], using: str) -> bool:
    names = [name for waiting_id, name in waits if waiting_id == job_id]
    return events.pending_events(job_id, using).filter(name__in=names).exists()
