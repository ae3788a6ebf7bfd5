"""Reports one attempt's end: to error trackers, the log, ``ADMINS`` and receivers, in that order.

``reporter.py`` decides when, and in which thread. Each function runs in a context that serves it alone.
"""

import logging
from contextlib import AbstractContextManager, nullcontext

from django_backwave.base.internal_signals import GivenUpJob, job_given_up, reporting_attempt
from django_backwave.core.outcome import CUT_OFF_MESSAGE, Decision, decide
from django_backwave.core.protocol import Report, SettleVerdict
from django_backwave.core.states import GIVEN_UP, AttemptOutcome
from django_backwave.store.maintenance.expire import ExpiredLease
from django_backwave.worker.reporting import admin_mails, outcome_lines
from django_backwave.worker.reporting.django_signals import SignalSender
from django_backwave.worker.running.errors import without_secrets
from django_backwave.worker.running.execution import Execution
from django_backwave.worker.running.guards.frame_locals import clear_package_frames

_SUCCEEDED = AttemptOutcome.SUCCEEDED.value


def build_given_up_job(execution: Execution, decision: Decision, error: BaseException | None) -> GivenUpJob:
    """Describe a dead-lettered or quarantined job and its last error, for error trackers such as Sentry."""
    return GivenUpJob(
        id=str(execution.job.job_id),
        name=execution.job.name,
        outcome=decision.outcome.value,
        cause=decision.cause,
        error=error,
        scopes=execution.annotations.scopes,
    )


def report_success(execution: Execution, _: SignalSender) -> None:
    """Report a success that has no receivers."""
    reporting_attempt.set(True)
    outcome_lines.write_attempt_log_line(execution, logging.INFO, _SUCCEEDED)


def report_attempt_end(
    execution: Execution, report: Report, verdict: SettleVerdict, grace: float, sender: SignalSender
) -> None:
    """Report any settled attempt."""
    # An overdue handler may raise at any moment, and this call may lack the context that knows its secrets.
    error = execution.error if report is execution.report else None
    report, decision = _decide_as_written(report, verdict, grace)
    reporting_attempt.set(True)
    if error is not None:
        clear_package_frames(error)
        error = without_secrets(error)
    mailing: AbstractContextManager[None] = nullcontext()
    if _is_given_up(decision, verdict):
        job = build_given_up_job(execution, decision, error)
        if not (execution.annotations.error_tracked or report.is_expected):
            # Send this signal before the log line. Sentry captures each exception only once, and would
            # otherwise capture it from the log line instead of from the signal.
            job_given_up.send_robust(None, job=job)
        if execution.sends_task_signals:  # Celery reports its tasks itself
            traceback = "" if decision.error is None else decision.error.traceback
            mailing = admin_mails.mailing_once(job, decision.state, traceback)
    try:
        with mailing:
            outcome_lines.log_attempt_outcome(execution, report, verdict, decision, error)
            sender.send_ended(execution, report, verdict, decision, error)
    finally:
        execution.error = None  # the traceback keeps the handler's local variables in memory


def report_expired_lease(lease: ExpiredLease, sender: SignalSender) -> None:
    """Report an attempt that a sweep or a supervisor has ended."""
    reporting_attempt.set(True)
    mailing: AbstractContextManager[None] = nullcontext()
    if lease.state in GIVEN_UP:
        cause = CUT_OFF_MESSAGE if lease.is_cut_off else "its worker died or froze, and the lease ran out"
        job = GivenUpJob(id=str(lease.key.job_id), name=lease.name, outcome="abandoned", cause=cause)
        if not lease.is_released:
            job_given_up.send_robust(None, job=job)
        if not lease.is_celery_task:
            mailing = admin_mails.mailing_once(job, lease.state)
    with mailing:
        outcome_lines.log_expired_lease(lease)
        if not lease.is_handed_back:
            sender.send_abandoned(lease)


def dead_letter_line_of_attempt(
    execution: Execution, report: Report, verdict: SettleVerdict, grace: float
) -> str | None:
    """Return the line that replaces a dropped ``report_attempt_end``, or None unless the job was given up."""
    report, decision = _decide_as_written(report, verdict, grace)
    if not _is_given_up(decision, verdict):
        return None
    return outcome_lines.format_given_up_attempt(execution, report, verdict, decision)


def dead_letter_line_of_lease(lease: ExpiredLease) -> str | None:
    """Return the line that replaces a dropped ``report_expired_lease``, or None unless it was given up."""
    return outcome_lines.format_given_up_lease(lease) if lease.state in GIVEN_UP else None


def _decide_as_written(report: Report, verdict: SettleVerdict, grace: float) -> tuple[Report, Decision]:
    report = report.as_written(verdict)
    return report, decide(report.outcome, report.job, jitter=report.jitter, unroutable_grace=grace)


def _is_given_up(decision: Decision, verdict: SettleVerdict) -> bool:
    return decision.state in GIVEN_UP and verdict in (SettleVerdict.APPLIED, SettleVerdict.REFUSED)
