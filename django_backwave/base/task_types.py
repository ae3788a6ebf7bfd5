"""The types of any task, result and context of ``django.tasks``.

Type checkers know these classes as generic, but at run time they can't be subscripted.
"""

from typing import TYPE_CHECKING, Any

from django.tasks import Task, TaskContext, TaskResult

if TYPE_CHECKING:
    AnyTask = Task[..., Any]
    AnyResult = TaskResult[..., Any]
    AnyContext = TaskContext[..., Any]
else:
    AnyTask, AnyResult, AnyContext = Task, TaskResult, TaskContext
