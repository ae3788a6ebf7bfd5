"""Lists and patches the functions after which the immediate mode runs jobs.

Signals can't replace these wrappers. ``task_enqueued`` hides a receiver's errors, and isn't sent for Celery's
tasks or an outbox. And nothing shows the end of a block in a TestCase: ``on_commit`` never fires there, and
``delete()`` opens a block without a savepoint.

Projects import public functions by name, where no patch would reach them. So the lists have the functions
below those, which their callers look up on each call.
"""

import sys
from contextlib import ExitStack
from typing import Any
from unittest import mock

from django.db import transaction

from django_backwave.amqp import publishing
from django_backwave.client.backend import BackWaveBackend
from django_backwave.client.receipts import EnqueueTracker
from django_backwave.core.protocol import Report, SettleVerdict
from django_backwave.features.schedules.store import operate as schedule_store
from django_backwave.features.steps.store import events
from django_backwave.operations import bulk, by_id
from django_backwave.store.operate import limits, pause
from django_backwave.testing import messages
from django_backwave.testing.immediate_delays import note_delays
from django_backwave.testing.immediate_runs import noting_delays, wrap
from django_backwave.testing.inline_worker import _InlineWorker

#: Classes and modules, each with the names of some of its functions.
type _Functions = dict[Any, list[str]]

#: The functions that may make a job due. A cancel or a discard does so for a child, or in a sequence.
_CHANGES: _Functions = {
    BackWaveBackend: ["cancel", "discard", "enqueue", "enqueue_many", "enqueue_prepared", "requeue"],
    bulk: ["_run_batches"],
    by_id: ["_run_in_each_shard"],
    events: ["send"],
    limits: ["override_limit", "reopen"],
    pause: ["resume"],
    schedule_store: ["run_now"],
}

#: The functions that end a transaction, or must finish before the jobs of their changes run.
_BOUNDARIES: _Functions = {
    transaction: ["set_autocommit"],
    transaction.Atomic: ["__exit__"],
    messages: ["deliver"],
}


class _PublishTracker(EnqueueTracker):
    """The block around a ``publish()``, whose end counts as a change."""

    __exit__ = wrap(EnqueueTracker.__exit__, is_change=True)


_settle = _InlineWorker._settle


def _settle_noting_delays(worker: _InlineWorker, report: Report) -> SettleVerdict:
    with worker.time_stopped() as now:  # so that even the shortest backoff isn't over before it is noted
        verdict = _settle(worker, report)
    note_delays(worker.using, now)
    return verdict


def install_wrappers() -> ExitStack:
    """Patch the functions, and return a stack that restores them when it is closed."""
    changes, boundaries = dict(_CHANGES), dict(_BOUNDARIES)
    if "django_backwave.contrib.celery" in sys.modules:  # which registers the broker backwave://
        from celery import Celery

        from django_backwave.contrib.celery import sending

        changes[sending] = ["send"]
        boundaries[Celery] = ["send_task"]  # a task starts after Celery's ``after_task_publish``
    with ExitStack() as stack:
        for functions in (changes, boundaries):
            for owner, names in functions.items():
                for name in names:
                    wrapper = wrap(getattr(owner, name), is_change=functions is changes)
                    stack.enter_context(mock.patch.object(owner, name, wrapper))
        stack.enter_context(mock.patch.object(publishing, "EnqueueTracker", _PublishTracker))
        stack.enter_context(mock.patch.object(_InlineWorker, "_settle", _settle_noting_delays))
        # A handler that completes its job itself, as an outbox's delivery does, needs no ``_settle()``.
        stack.enter_context(mock.patch.object(_InlineWorker, "attempt", noting_delays(_InlineWorker.attempt)))
        return stack.pop_all()
