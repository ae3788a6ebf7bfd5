"""Logs each job that a worker runs, and where its handler is. This is the worker's answer to SIGUSR1."""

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
    log_answer(logger, [count_line, *(_job_line(each, attempts) for each in running)])


def _job_line(execution: Execution, attempts: Attempts) -> LogLine:
    job, is_async = execution.job, execution.handler.is_async
    stack = attempts.slots.stack_of_async_job(job) if is_async else execution.request_stack()
    if execution.ended_at is None:
        state = "its handler has not started yet" if execution.started_at is None else "its handler runs"
    else:
        state, stack = "it has just ended", ""  # the stack may be that of the slot's next job
    values = job.job_id, job.name, job.start_number, execution.seconds, state, as_log_suffix(stack)
    return "action=job_running job=%s name=%s attempt=%s seconds=%.1f: %s%s", values
