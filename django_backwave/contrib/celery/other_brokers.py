"""Warns when one of the project's tasks is sent to another broker, where no ``backwave_worker`` gets it.

The system checks can't see an app that is made later, as in ``wsgi.py``, or another service's environment.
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


class _Thread(threading.local):
    def __init__(self) -> None:
        # More than one, because an earlier receiver of the signal may send tasks too.
        self.ours: deque[object] = deque(maxlen=100)


_thread = _Thread()


def note_ours(task_id: object) -> None:
    """Say that a task has just been sent to ``backwave://``."""
    _thread.ours.appendleft(task_id)


def _sent(sender: str, headers: dict[str, Any], **_: Any) -> None:
    if headers.get("id") in _thread.ours or sender.startswith("celery."):
        return
    if not conf.has_celery() or "django_backwave.E012" in settings.SILENCED_SYSTEM_CHECKS:
        return  # the project has gone back to its old broker
    if project.brokers(project.app()) == {"memory://"}:
        return  # as in tests
    from django_backwave.client import discovery  # which needs the models

    discovery.discover_if_possible()  # send_task() needs no import
    if sender in project.app().tasks:
        warn_once(
            logger,
            "action=other_broker name=%s: the task was not sent to backwave://, so no backwave_worker gets "
            "it. Look for a second Celery() app, and for the old URL in this process's environment",
            sender,
        )


signals.after_task_publish.connect(_sent)
