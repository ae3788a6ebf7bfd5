"""Sends a runner several quick jobs together, which saves both processes a wakeup per job.

A *batch* is a slot's attempt plus its *followers*: prefetched attempts that the slot has reserved. The runner
needs a permit to start each follower (see ``batch_permits.py``). The slot's thread sleeps until the runner
signals the end of the batch, or for ``RESERVATION_SECONDS``, and then revokes the remaining permits. After
that the runner can start nothing more, so only its last attempt is ever stopped or killed.
"""

from functools import partial

from django_backwave.core.protocol import Report
from django_backwave.features.runners.parent_execution import ParentExecution
from django_backwave.features.runners.runner import Runner
from django_backwave.worker.running.execution import Execution
from django_backwave.worker.running.slots import Slots

#: After this time, followers that have not started are released to run in any slot.
RESERVATION_SECONDS = 0.05

#: The most characters in a follower's payload. A follower that is taken back has to be sent a second time.
MAX_FOLLOWER_PAYLOAD_LENGTH = 10_000


def run_batch(slots: Slots, first: ParentExecution, runner: Runner, most: float) -> Report:
    """Run an attempt and up to ``most`` followers. Return one report, and pass the others to ``slots``."""
    followers: list[ParentExecution] = []
    permits = runner.permits
    if permits is not None and first.can_batch:
        followers = slots.reserve(permits, most=most, fits=partial(_can_join_batch, first, runner))
    death = first.send(runner, followers)
    if permits is not None and followers:
        permits.wait(0.0 if death else RESERVATION_SECONDS)
        followers = slots.end_reservation(permits)
    current = first
    while followers and not (death := death or current.read_until_ended(runner)):
        slots.finished(current.build_final_report())
        earlier, current = current, followers.pop(0)
        current.mark_started_after(earlier, runner)
    report = current.watch_until_end(runner, death)
    for follower in followers:  # the runner took their permits, but died before their reports were read
        slots.finished(follower.report_possibly_started())
    return report


def _can_join_batch(first: Execution, runner: Runner, other: Execution) -> bool:
    return (
        isinstance(other, ParentExecution)
        and other.can_batch
        and (other.may_use_fork or not runner.is_fork)
        and other.switch.reason is None
        and other.switch.lease_ends >= first.switch.lease_ends  # the runner knows only the first lease
        and len(other.job.payload) <= MAX_FOLLOWER_PAYLOAD_LENGTH
    )
