"""Warns when one of the project's tasks is sent to another broker, where no ``backwave_worker`` gets it.

The system checks can't detect this if the app is created later, as in ``wsgi.py``, or if another service has
a different environment. They can't see the flags and environment of ``celery beat`` either, so this module
also stops a beat at startup if it would send to another broker.
"""

import threading
from collections import deque
from typing import Any

from celery import signals
from django.conf import settings

from django_backwave import conf
from django_backwave.contrib.celery import project
from django_backwave.logs import get_logger, warn_once

logger = get_logger("celery")


class _ThreadState(threading.local):
    def __init__(self) -> None:
        # The tasks that this thread last sent to backwave://. One id isn't enough, because another receiver
        # of ``after_task_publish`` may send more tasks before this module's receiver runs.
        self.sent_task_ids: deque[object] = deque(maxlen=100)


_thread_state = _ThreadState()


def record_sent_task(task_id: object) -> None:
    """Record that a task has just been sent to ``backwave://``."""
    _thread_state.sent_task_ids.appendleft(task_id)


def _warn_if_sent_to_other_broker(sender: str, headers: dict[str, Any], **_: Any) -> None:
    if headers.get("id") in _thread_state.sent_task_ids or sender.startswith("celery."):
        return
    # Don't warn about the broker memory://, because tests often use it.
    if _is_other_broker_intended() or project.broker_schemes(project.app()) == {"memory://"}:
        return
    if _is_project_task(sender):
        warn_once(
            logger,
            "action=other_broker name=%s: the task was not sent to backwave://, so no backwave_worker gets "
            "it. Look for a second Celery() app, and for the old URL in this process's environment",
            sender,
        )


def _check_beat_on_start(sender: Any, **_: Any) -> None:
    """Stop a misconfigured ``celery beat`` with SystemExit, because Celery only logs other exceptions."""
    if conf.has_celery() and conf.value("CELERY_BEAT"):
        raise SystemExit(
            'Workers run beat_schedule, so celery beat would send each task twice. Unset "CELERY_BEAT".'
        )
    if _is_other_broker_intended() or not project.uses_other_broker(sender.app):
        return
    # Stop only a beat that sends this project's tasks. A second app's beat may serve another service.
    if sender.app == project.app() or any(
        _is_project_task(each.task) for each in sender.scheduler.schedule.values()
    ):
        raise SystemExit(
            f"celery beat would send its tasks to {' or '.join(sorted(project.broker_schemes(sender.app)))}, "
            "so backwave_worker would miss them. Remove the old broker from its command line (-b, --config), "
            "and from its environment (BROKER_URL, CELERY_BROKER, CELERY_BROKER_URL, "
            "CELERY_BROKER_WRITE_URL). Then run manage.py check there. To go back to that broker, silence "
            "the check django_backwave.E012."
        )


def _is_other_broker_intended() -> bool:
    """Whether another broker is intended: ``CELERY_APP`` is unset, or the check for brokers is silenced."""
    return not conf.has_celery() or "django_backwave.E012" in settings.SILENCED_SYSTEM_CHECKS


def _is_project_task(name: str) -> bool:
    from django_backwave.client import discovery  # imported late, because it needs the models

    discovery.discover_ignoring_errors()  # send_task() works without importing the task's module
    return name in project.app().tasks and not name.startswith("celery.")


signals.after_task_publish.connect(_warn_if_sent_to_other_broker)
signals.beat_init.connect(_check_beat_on_start)
