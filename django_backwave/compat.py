"""The only module that imports ``django.tasks``; all others import its names from here.

Django 5.2 has no tasks framework. On that version the names come from the backport ``django_tasks``, which
has the same classes, some of them under other names.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import django

if TYPE_CHECKING or django.VERSION >= (6, 0):
    from django.tasks import (
        DEFAULT_TASK_BACKEND_ALIAS,
        DEFAULT_TASK_QUEUE_NAME,
        Task,
        TaskContext,
        TaskResult,
        TaskResultStatus,
        task,
        task_backends,
    )
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.base import DEFAULT_TASK_PRIORITY, TASK_MAX_PRIORITY, TASK_MIN_PRIORITY, TaskError
    from django.tasks.exceptions import (
        InvalidTask,
        InvalidTaskBackend,
        TaskResultDoesNotExist,
        TaskResultMismatch,
    )
    from django.tasks.signals import (
        log_task_enqueued,
        log_task_finished,
        log_task_started,
        task_enqueued,
        task_finished,
        task_started,
    )
    from django.tasks.signals import logger as tasks_logger

    #: The package that provides Django's tasks framework, and so the prefix of its backends' dotted paths.
    TASKS_PACKAGE = "django.tasks"
else:
    try:
        from django_tasks import (
            DEFAULT_TASK_BACKEND_ALIAS,
            DEFAULT_TASK_QUEUE_NAME,
            TaskContext,
            TaskResult,
            TaskResultStatus,
            task,
            task_backends,
        )
    except ImportError as error:
        from traceback import walk_stack

        from django.core.exceptions import ImproperlyConfigured

        # A management command gets SystemExit, which prints the message without a traceback. A server gets an
        # ordinary error, because Gunicorn would restart its workers forever after a SystemExit.
        by_command = any(
            frame.f_globals.get("__name__") == "django.core.management" for frame, _ in walk_stack(None)
        )
        raise (SystemExit if by_command else ImproperlyConfigured)(
            f"On Django {django.get_version()}, install django-backwave with its extra [django52], or run "
            f'pip install "django-tasks>=0.12" ({error}).'
        ) from error
    import django_tasks.checks  # noqa: F401 - registers its checks, so INSTALLED_APPS needn't list it
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.base import DEFAULT_TASK_PRIORITY, TASK_MAX_PRIORITY, TASK_MIN_PRIORITY, Task, TaskError
    from django_tasks.exceptions import InvalidTaskBackendError as InvalidTaskBackend
    from django_tasks.exceptions import InvalidTaskError as InvalidTask
    from django_tasks.exceptions import TaskResultDoesNotExist, TaskResultMismatch
    from django_tasks.signals import (
        log_task_enqueued,
        log_task_finished,
        log_task_started,
        task_enqueued,
        task_finished,
        task_started,
    )
    from django_tasks.signals import logger as tasks_logger

    TASKS_PACKAGE = "django_tasks"

# Type checkers know these classes as generic; at run time they cannot be subscripted.
if TYPE_CHECKING:
    AnyTask = Task[..., Any]
    AnyResult = TaskResult[..., Any]
    AnyContext = TaskContext[..., Any]
else:
    AnyTask, AnyResult, AnyContext = Task, TaskResult, TaskContext

#: Django's built-in signal receivers that log each task's enqueue, start and finish to ``tasks_logger``.
LOG_RECEIVERS = (log_task_enqueued, log_task_finished, log_task_started)

__all__ = [
    "DEFAULT_TASK_BACKEND_ALIAS",
    "DEFAULT_TASK_PRIORITY",
    "DEFAULT_TASK_QUEUE_NAME",
    "LOG_RECEIVERS",
    "TASKS_PACKAGE",
    "TASK_MAX_PRIORITY",
    "TASK_MIN_PRIORITY",
    "AnyContext",
    "AnyResult",
    "AnyTask",
    "BaseTaskBackend",
    "InvalidTask",
    "InvalidTaskBackend",
    "Task",
    "TaskContext",
    "TaskError",
    "TaskResult",
    "TaskResultDoesNotExist",
    "TaskResultMismatch",
    "TaskResultStatus",
    "task",
    "task_backends",
    "task_enqueued",
    "task_finished",
    "task_started",
    "tasks_logger",
]


def patch_shell_auto_imports() -> None:
    """Let other apps' models win name clashes, such as ``Event``, in the auto-imports of ``manage.py shell``.

    This patches Django's command. Shipping a ``shell`` command would not work if an earlier app has one too.
    """
    from django.core.management.commands.shell import Command

    original = Command.get_auto_imports

    def get_auto_imports(self: Any) -> Any:
        paths = original(self)  # a later import overrides an earlier one of the same name
        return paths and sorted(paths, key=lambda path: not path.startswith("django_backwave."))

    Command.get_auto_imports = get_auto_imports  # type: ignore[method-assign]
