"""Sends a runner several quick jobs together, which saves both processes a wakeup per job.

A *batch* is a slot's attempt plus some prefetched attempts that the slot has reserved. The runner needs a
ticket to start each of these extra attempts (see ``batch_tickets.py``). The slot's thread sleeps until the
runner signals the end of the batch, or for ``RESERVATION_SECONDS``, and then revokes the remaining tickets.
After that the runner can start nothing more, so only its last attempt is ever stopped or killed.
"""

from functools import partial

from django_backwave.core.protocol import Report
from django_backwave.features.runners.parent_execution import ParentExecution
from django_backwave.features.runners.runner import Runner
from django_backwave.worker.running.execution import Execution
from django_backwave.worker.running.slots import Slots

#: The jobs of a batch that the runner has not started after this time are taken back, to run in any slot.
RESERVATION_SECONDS = 0.05

#: A job with a longer payload is not added to a batch. If the worker took it back from the batch, the payload
#: would have to be sent to a runner twice.
MAX_BATCHED_PAYLOAD_LENGTH = 10_000


def run_batch(slots: Slots, first: ParentExecution, runner: Runner, max_extra: float) -> Report:
    """Run the attempt ``first``, and up to ``max_extra`` prefetched attempts after it, in one runner.

    The report of the last attempt that ran is returned. The other reports go to ``slots.finished()``.
    """
    extra_attempts: list[ParentExecution] = []
    tickets = runner.tickets
    if tickets is not None and first.can_batch:
        extra_attempts = slots.reserve(
            tickets, max_count=max_extra, fits=partial(_can_join_batch, first, runner)
        )
    death = first.send(runner, extra_attempts)
    if tickets is not None and extra_attempts:
        tickets.wait(0.0 if death else RESERVATION_SECONDS)
        extra_attempts = slots.end_reservation(tickets)
    current = first
    while extra_attempts and not (death := death or current.read_attempt_messages(runner)):
        slots.finished(current.build_final_report())
        earlier, current = current, extra_attempts.pop(0)
        current.mark_next_in_batch(earlier, runner)
    report = current.wait_for_report(runner, death)
    # The runner was allowed to start the remaining attempts, but died before their reports were read.
    for attempt in extra_attempts:
        slots.finished(attempt.report_possibly_started())
    return report


def _can_join_batch(first: Execution, runner: Runner, other: Execution) -> bool:
    return (
        isinstance(other, ParentExecution)
        and other.can_batch
        and (other.may_use_fork or not runner.is_fork)
        and other.switch.reason is None
        # The runner watches only the first job's lease, so no other lease in the batch may end sooner.
        and other.switch.lease_ends >= first.switch.lease_ends
        and len(other.job.payload) <= MAX_BATCHED_PAYLOAD_LENGTH
    )
