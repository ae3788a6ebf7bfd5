"""Runs a dummy task in memory, to test the private parts of Celery that this package relies on.

If Celery has changed one of those parts, tasks that succeeded could be dead-lettered, so no worker may start.
The dummy task has its own app and result backend, and the project's signal receivers don't see it.
"""

import logging
import os
import threading
from collections.abc import Callable
from functools import cache
from typing import Any

import celery
from celery import states
from celery.backends.base import DisabledBackend
from celery.exceptions import Reject, TimeLimitExceeded, WorkerLostError
from celery.worker.request import Request
from django.core.management.base import CommandError
from kombu import serialization

from django_backwave.base import extras
from django_backwave.contrib.celery import private_api, untraced_outcomes
from django_backwave.contrib.celery.messages import Message
from django_backwave.worker import clock
from django_backwave.worker.project.suppress_tracing import unsampled_trace_headers

#: The Celery versions that the package is tested with, as a pip requirement.
TESTED_VERSIONS = f"celery>={extras.LIBRARIES['celery'].minimum},<5.8"

_self_test_lock = threading.Lock()


class _RecordingBackend(DisabledBackend):  # type: ignore[misc]
    """A result backend that only remembers the last task state that was stored in it."""

    state: str | None = None

    def store_result(self, task_id: str, result: Any, state: str, *_: Any, **__: Any) -> None:
        self.state = state


class _DummyTaskChecks:
    """Delivers the dummy task once. Each ``check_*`` method tests how Celery handles one kind of outcome."""

    def __init__(self, app: Any) -> None:
        class SelfTest(celery.Task):  # type: ignore[misc]
            name, acks_late = "backwave.self_test", True
            error: Exception | None = None

            def before_start(self, *_: Any) -> None:
                if self.error:  # raised in this hook, because Sentry would report an error in ``run``
                    raise self.error

            def run(self, x: int, y: int) -> tuple[Any, ...]:
                return self.request.id, x, y

        SelfTest.bind(app)
        self._task, self._requeued = SelfTest(), False
        self._task.backend = self._backend = _RecordingBackend(app)
        headers, properties, body, _ = app.amqp.as_task_v2("self-test", SelfTest.name, [1], {"y": 2})
        kind, encoding, text = serialization.dumps(body, "json")
        message = Message(
            "celery", text, kind, encoding, headers | {"headers": unsampled_trace_headers()}, properties
        )
        self._request = message.request(self._task, on_reject=self._on_reject)

    def _on_reject(self, _: object, __: object, requeue: bool) -> None:
        self._requeued = requeue

    def _run_tracer(self, error: Exception | None = None) -> tuple[Any, ...]:
        request, self._task.error = self._request, error
        request.on_accepted(os.getpid(), clock.monotonic())
        tracer = private_api.get_task_tracer(self._task, hostname=request.hostname, reuse=False)
        result, info, seconds, text = tracer(request.id, request.args, request.kwargs, request.request_dict)
        Request.on_success(request, (1, result, seconds) if info else (0, text, seconds))
        return (info.state, info.retval) if info else (result, text)

    def check_success(self) -> None:
        result = self._request.id, 1, 2
        _assert_equal((self._run_tracer(), self._backend.state), ((result, repr(result)), states.SUCCESS))

    def check_failure(self) -> None:
        error = LookupError()
        _assert_equal(
            (self._run_tracer(error), self._backend.state), ((states.FAILURE, error), states.FAILURE)
        )

    def check_reject(self) -> None:
        error = Reject(requeue=True)
        _assert_equal((self._run_tracer(error), self._requeued), ((states.REJECTED, error), True))

    def check_timeout(self) -> None:
        _, soft = self._request.time_limits
        self._request.on_timeout(True, soft)
        untraced_outcomes.report_timeout(self._request, TimeLimitExceeded(1))
        _assert_equal(self._backend.state, states.FAILURE)

    def check_worker_lost(self) -> None:
        self._request.on_failure(untraced_outcomes.to_exception_info(WorkerLostError()))
        _assert_equal(self._backend.state, states.FAILURE)

    def check_revoke(self) -> None:
        _assert_equal(private_api.get_request_context(self._request).id, self._request.id)
        private_api.announce_revoked(self._request, "revoked")
        _assert_equal(self._backend.state, states.REVOKED)


_CHECKS_BY_CELERY_API: dict[str, Callable[[_DummyTaskChecks], None]] = {
    "tracer, for a task that succeeds": _DummyTaskChecks.check_success,
    "tracer, for a task that fails": _DummyTaskChecks.check_failure,
    "tracer, for a task that is rejected": _DummyTaskChecks.check_reject,
    "Request.on_timeout": _DummyTaskChecks.check_timeout,
    "Request.on_failure": _DummyTaskChecks.check_worker_lost,
    "Request, for a task that is revoked": _DummyTaskChecks.check_revoke,
}


def _assert_equal(found: object, expected: object) -> None:
    if found != expected:
        raise ValueError(f"expected {expected!r}, got {found!r}")


def run() -> None:
    """Raise CommandError unless Celery behaves as this package expects."""
    # The self-test disconnects all of Celery's signal receivers while it runs. With the lock it runs only
    # once, so a second worker in this process can't do that while the first is already running tasks.
    with _self_test_lock:
        _run_self_test_once()


@cache
def _run_self_test_once() -> None:
    api, level = "signals", logging.root.manager.disable
    logging.disable()
    try:
        with private_api.mute_celery_signals():
            api = "setup of a worker"
            # Use none of the project's settings, nor its loader or Django's fixup.
            app = celery.Celery(
                "default", loader="app", config_source={"timezone": "UTC"}, fixups=[], set_as_current=False
            )
            private_api.verify_setup_api(app)
            for name, check in _CHECKS_BY_CELERY_API.items():
                api = "Request"
                trial = _DummyTaskChecks(app)
                api = name
                check(trial)
    except Exception as error:
        raise CommandError(
            f"Celery {celery.__version__} failed the worker's self-test in its {api} ({error!r}), so tasks "
            f'could end wrongly. Upgrade django-backwave, or run pip install "{TESTED_VERSIONS}". '
            "If you have such a version, look for code that patches Celery."
        ) from error
    finally:
        logging.disable(level)
