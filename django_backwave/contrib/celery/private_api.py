"""Contains all use of Celery's private API. ``self_test.py`` tests it when a worker starts."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from inspect import signature
from typing import Any
from weakref import ReferenceType

from celery import _state, signals
from celery.app import trace
from celery.fixups.django import DjangoFixup, DjangoWorkerFixup
from celery.utils.dispatch import Signal


@contextmanager
def preserve_current_app() -> Iterator[None]:
    """Restore Celery's current app after the block, because creating any ``Celery()`` object replaces it."""
    before = _state._tls.current_app
    try:
        yield
    finally:
        if before is not None:
            _state._set_current_app(before)


def current_app_candidates() -> list[Any]:
    """Return the apps of this process through which a shared task may be sent."""
    return [
        each for each in list(_state._get_active_apps()) if each is _state.default_app or each.set_as_current
    ]


@contextmanager
def without_django_setup() -> Iterator[None]:
    """Keep Celery from setting Django up again, and from running the checks, when it imports tasks."""
    owners = (getattr(each, "__self__", None) for each in receivers_of(signals.import_modules))
    fixups = [each.worker_fixup for each in owners if isinstance(each, DjangoFixup)]
    for fixup in fixups:
        fixup.validate_models = lambda: None
    try:
        yield
    finally:
        for fixup in fixups:
            vars(fixup).pop("validate_models", None)


def forbid_waiting_for_results() -> None:
    """Make ``result.get()`` raise in this process, as in a child of Celery's pool."""
    _state._set_task_join_will_block(True)


def get_task_tracer(task: Any, *, hostname: str, reuse: bool) -> Any:
    """Return Celery's tracer for a task: the function that runs the task and stores its result.

    Unlike Celery's ``trace_task``, the tracer raises if it can't store a failure. With ``reuse``, a tracer
    that was built earlier is returned. Tests don't reuse it, as it would miss hooks that were added since.
    """
    if task.__trace__ is None or not reuse:
        # Look up the function on the module, because error trackers patch it there.
        task.__trace__ = trace.build_tracer(task.name, task, app=task.app, hostname=hostname)
    return task.__trace__


def send_worker_init(worker: Any) -> None:
    """Send the signal ``worker_init`` to all receivers except Celery's Django fixup.

    On that signal, the fixup would start closing the database connections before and after each task.
    """
    others = Signal(name="worker_init")
    for receiver in signals.worker_init._live_receivers(worker):
        if getattr(receiver, "__module__", None) != "celery.fixups.django":
            others.connect(receiver, weak=False, dispatch_uid=id(receiver))
    others.send(worker)


def get_request_context(request: Any) -> Any:
    """Return a request's context, which is the form that result backends accept."""
    return request._context


def announce_revoked(request: Any, reason: str) -> None:
    """Store REVOKED and send ``task_revoked``. ``reason`` is "revoked", "expired" or "terminated"."""
    terminated = reason == "terminated"
    request._announce_revoked(reason, terminated, 9 if terminated else None, reason == "expired")


def remote_commands() -> dict[str, Any]:
    """Return the functions that ``@control_command`` and ``@inspect_command`` have registered, by name."""
    control = sys.modules.get("celery.worker.control")  # whoever has registered one has imported this
    return {} if control is None else dict(control.Panel.data)


def receivers_of(signal: Any) -> list[Any]:
    """Return the receivers of one of Celery's signals, whatever their senders."""
    found = (each() if isinstance(each, ReferenceType) else each for _, each in signal.receivers)
    return [each for each in found if each is not None]


@contextmanager
def mute_celery_signals() -> Iterator[None]:
    """Disconnect the receivers of all of Celery's signals during the block, for every thread."""
    kept = {each: each.receivers for each in vars(signals).values() if isinstance(each, Signal)}
    try:
        for signal in kept:
            signal.receivers = []
        yield
    finally:
        for signal, receivers in kept.items():
            receivers += signal.receivers  # keep the receivers that other threads connected during the block
            signal.receivers = receivers  # restore the original list object, which Celery's tracers reference


def verify_setup_api(app: Any) -> None:
    """Raise if one of Celery's private APIs that worker setup uses has changed. This has no side effects."""
    signature(trace.setup_worker_optimizations).bind(app, "hostname")
    signature(_state._set_task_join_will_block).bind(True)
    signature(DjangoWorkerFixup.validate_models).bind(DjangoFixup.worker_fixup)
    signal = Signal(name="self_test")
    signal.connect(receiver := lambda **_: None)
    if not receivers_of(signal) == signal._live_receivers(app) == [receiver]:
        raise LookupError("a signal does not list its receivers")
    with preserve_current_app():
        current_app_candidates()
