"""Logs each job that a worker runs, and where its handler is. This is the worker's answer to SIGUSR1."""

from collections.abc import Callable
from functools import partial

from django_backwave.logs import get_logger
from django_backwave.worker.attempts import Attempts
from django_backwave.worker.processes.stack_requests import LogLine, log_answer
from django_backwave.worker.running.execution import Execution
from django_backwave.worker.running.stack_dump import as_log_suffix

logger = get_logger("worker")


def log_running_jobs(worker: str, attempts: Attempts) -> None:
    """Log the number of running jobs, and then a line for each. This doesn't need the reporter's thread."""
    running = attempts.in_slots()
    count_line = "action=running_jobs worker=%s running=%s", (worker, len(running))
    # Ask all runners before waiting for any, or each one that is stuck would add its timeout.
    stack_readers = [_request_stack(each, attempts) for each in running]
    log_answer(logger, [count_line, *map(_job_line, running, stack_readers, strict=True)])


def _request_stack(execution: Execution, attempts: Attempts) -> Callable[[], str]:
    if execution.handler.is_async:
        return partial(attempts.slots.stack_of_async_job, execution.job)
    return execution.request_stack()


def _job_line(execution: Execution, read_stack: Callable[[], str]) -> LogLine:
    job, stack = execution.job, read_stack() + execution.stack_of_slot_thread()
    if execution.ended_at is None:
        state = "its handler has not started yet" if execution.started_at is None else "its handler runs"
    else:
        state, stack = "it has just ended", ""  # the stack may be that of the slot's next job
    values = job.job_id, job.name, job.start_number, execution.seconds, state, as_log_suffix(stack)
    return "action=job_running job=%s name=%s attempt=%s seconds=%.1f: %s%s", values
