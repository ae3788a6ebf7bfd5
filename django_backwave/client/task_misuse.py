"""Lets tests mock a task's ``enqueue``, and gives clear errors for direct calls and Celery-style methods."""

from collections.abc import Callable
from dataclasses import FrozenInstanceError
from inspect import Parameter, Signature, ismethod
from typing import TYPE_CHECKING, Any, NoReturn

_DELAYED_ENQUEUE_HINT = "using(run_after=...).enqueue(...)"

#: Maps task methods of Celery, RQ, Huey, Dramatiq and Procrastinate to the call to suggest in their place.
_METHOD_HINTS = {
    **dict.fromkeys(("delay", "delay_on_commit", "send", "defer"), "enqueue(...)"),
    **dict.fromkeys(("apply_async", "apply_async_on_commit", "send_with_options"), "using(...).enqueue(...)"),
    **dict.fromkeys(("schedule", "enqueue_at", "enqueue_in"), _DELAYED_ENQUEUE_HINT),
    **dict.fromkeys(("s", "si", "signature", "message"), "using(after=...).enqueue(...)"),
    **dict.fromkeys(("apply", "run", "call_local", "fn"), "call(...)"),
    "defer_async": "aenqueue(...)",
}


class _PatchableMethod:
    """A descriptor for a task method that tests may mock, such as ``enqueue``.

    Mocks are stored per handler function, so they also apply to the copies of a task that ``using()`` makes.
    """

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name
        self._patches: dict[Callable[..., Any], list[Any]] = {}

    def __get__(self, task: Any, owner: Any = None) -> Any:
        if self._patches and task is not None and (patches := self._patches.get(task.func)):
            return patches[-1]
        # Look the real method up on each access, because tests and error trackers patch Django's Task class.
        return getattr(super(TaskMisuseMixin, owner if task is None else task), self._name)

    def patch(self, task: Any, value: Any) -> None:
        """Install a mock. Assigning the previous value, as ``monkeypatch`` does at teardown, removes it."""
        patches = self._patches.setdefault(task.func, [])
        original = getattr(super(TaskMisuseMixin, task), self._name)
        # Use ``==`` only on real methods, because a mock would record the comparison as a call.
        if value is original or (ismethod(value) and value == original):
            patches.clear()
        elif len(patches) > 1 and patches[-2] is value:
            patches.pop()
        else:
            patches.append(value)

    def undo(self, task: Any) -> None:
        """Remove the latest patch. ``mock`` triggers this by deleting the attribute."""
        del self._patches.get(task.func, [])[-1:]


_PATCHABLE = {name: _PatchableMethod() for name in ("enqueue", "aenqueue")}


class TaskMisuseMixin:
    """Gives helpful errors when a task is called directly, or used with a method such as Celery's ``delay``.

    The methods are hidden from type checkers, so that those still report such calls as mistakes.
    """

    __slots__ = ()

    if not TYPE_CHECKING:
        enqueue, aenqueue = _PATCHABLE.values()
        do_not_call_in_templates = True

        def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
            """Raise a TypeError that points to ``enqueue()`` and ``call()``."""
            raise TypeError(
                f"{self.module_path} is a job, and can't be called. Write {self.name}.enqueue(...) to let a "
                f"worker run it, or {self.name}.call(...) to run its function here and now."
            )

        # No ordinary call matches this signature, so ``autospec`` mocks and signature checks reject it too.
        __call__.__signature__ = Signature(
            [Parameter("self", Parameter.POSITIONAL_ONLY), Parameter("use_enqueue", Parameter.KEYWORD_ONLY)]
        )

        def __getattr__(self, name: str) -> Any:
            if name not in _METHOD_HINTS:
                return object.__getattribute__(self, name)  # raises the standard AttributeError
            raise AttributeError(
                f"The job {self.module_path} has no {name}(). Write {self.name}.{_METHOD_HINTS[name]}."
            )


def allow_mocking_enqueue(task_class: Any) -> None:
    """Let tests assign mocks to ``enqueue`` and ``aenqueue`` on instances of a frozen dataclass.

    A frozen dataclass can't define ``__setattr__`` in its body, so this sets the method afterwards.
    """

    def patchable(name: str) -> _PatchableMethod:
        if name not in _PATCHABLE:
            raise FrozenInstanceError(f"A job's {name!r} can't be changed. using() returns a changed copy.")
        return _PATCHABLE[name]

    task_class.__setattr__ = lambda task, name, value: patchable(name).patch(task, value)
    task_class.__delattr__ = lambda task, name: patchable(name).undo(task)
