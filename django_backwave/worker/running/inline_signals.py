"""Sends a ``@task``'s ``task_started`` as Django's backends do: before the handler, and in its thread.

``OPTIONS["inline_signals"]`` turns this on. ``end_in_slot.py`` then moves ``task_finished`` there too.
"""

from asyncio import CancelledError
from collections.abc import Iterable
from contextlib import suppress
from contextvars import Context, copy_context

from asgiref.sync import sync_to_async

from django_backwave.base.task_receivers import has_project_receivers, project_receivers, receiver_path
from django_backwave.client import registry, results
from django_backwave.client.backend_lookup import backend_for, backwave_backends
from django_backwave.client.jobs import BackWaveTask
from django_backwave.compat import BaseTaskBackend, InvalidTaskBackend, task_finished, task_started
from django_backwave.logs import get_logger
from django_backwave.worker.running.state import AttemptState

logger = get_logger("worker")

_OPTION = "inline_signals"


def is_enabled_on_any_backend() -> bool:
    """Whether a backend in TASKS has the option. If none has, a worker need not look at each task."""
    return any(map(_option_of_backend, backwave_backends()))


def applies_to(task: BackWaveTask | None) -> bool:
    """Whether the attempts of this task send their signals themselves, and not through the reporter."""
    return (
        task is not None
        and _can_send_inline(task)
        and bool(_option_for(task))
        and (has_project_receivers(task_started) or has_project_receivers(task_finished))
    )


def _can_send_inline(task: BackWaveTask) -> bool:
    """Whether this is a ``@task``, whose contract is Django's, and runs in a thread of the worker.

    With ``process=True``, ``task_finished`` is sent in the worker. So ``task_started`` must be sent there
    too, because the receivers of the two signals may share state.
    """
    return task.json_only and not (task.process or task.is_celery or registry.is_builtin(task))


def _option_for(task: BackWaveTask) -> bool | None:
    """Return the option of the task's backend, or None if it is not set."""
    try:
        return _option_of_backend(backend_for(task))
    except InvalidTaskBackend:  # a test has replaced TASKS since the task was defined
        return False


def _option_of_backend(backend: BaseTaskBackend) -> bool | None:
    options: object = backend.options  # may be invalid if the backend has no tasks; the checks report that
    return options.get(_OPTION) if isinstance(options, dict) else None


def log_receivers_if_unset(tasks: Iterable[BackWaveTask]) -> None:
    """Name the project's receivers of ``task_started``, if it has not decided where they should run."""
    receivers = project_receivers(task_started)
    if receivers and any(_can_send_inline(task) and _option_for(task) is None for task in tasks):
        logger.info(
            "action=receivers_not_inline receivers=%s: these receivers of task_started run in another thread "
            "than the task, so the task can't see what they set, such as a tenant. To run them before each "
            '@task and in its thread, set "inline_signals": True in the OPTIONS of TASKS. False hides this '
            "line",
            ",".join(map(receiver_path, receivers)),
        )


def send_task_started(attempt: AttemptState, task: BackWaveTask) -> None:
    """Send the signal, and give the handler the context variables that receivers set. Raises only Stopped.

    The receivers get a ``Context`` of their own, which ``task_finished`` enters again, because a token can be
    reset only in the ``Context`` that made it. An async handler's own can't be entered from a thread.
    """
    job, context = attempt.job, copy_context()
    try:
        errors = context.run(_call_receivers, attempt, task)
    except BaseException as error:  # ``send_robust`` lets SystemExit through
        errors = [error]
    _set_variables_from(context)
    attempt.receivers_context = context
    for raised in errors:
        line = "action=notify_failed job=%s name=%s: a receiver of task_started raised; the job runs anyway"
        logger.warning(line, job.job_id, job.name, exc_info=raised)
    attempt.stop_if_requested()  # the receivers may have used up the timeout


def _call_receivers(attempt: AttemptState, task: BackWaveTask) -> list[BaseException]:
    """Call the receivers of ``task_started``, and return the exceptions that they have raised."""
    result = results.from_claim(attempt.job, task, attempt.host.worker, earlier=attempt.earlier_attempts())
    responses = task_started.send_robust(type(backend_for(task, attempt.job.queue)), task_result=result)
    return [response for _, response in responses if isinstance(response, BaseException)]


def pass_variables_to_receivers(receivers_context: Context) -> None:
    """Copy the handler's context variables into the receivers' ``Context``, for ``task_finished``."""
    receivers_context.run(_set_variables_from, copy_context())


async def apass_variables_to_receivers(receivers_context: Context) -> None:
    """The version of ``pass_variables_to_receivers`` for an async handler. Never raises.

    The values of asgiref's ``Local``, such as Django's active language, are visible in one thread only. So
    they must be copied in the receivers' thread, to which ``sync_to_async`` moves them.
    """
    with suppress(CancelledError, Exception):  # the handler's outcome stands; receivers keep their own values
        await sync_to_async(pass_variables_to_receivers)(receivers_context)


def _set_variables_from(source: Context) -> None:
    for variable, value in source.items():
        variable.set(value)
