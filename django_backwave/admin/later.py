"""Stand-ins for the modules that only a request to the admin needs. Each loads its module at its first use.

Every process of a project imports the ModelAdmins and their filters, and most never show one of our pages.
So those modules import the rest from here, and don't use it while they load or in ``get_urls()``.
"""

# ruff: noqa: F401 - the imports tell type checkers and editors what each name stands for

from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_backwave import schedules
    from django_backwave.admin import (
        attempts,
        changelist,
        confirm,
        counts,
        databases,
        display,
        elsewhere,
        enqueue,
        features,
        hints,
        keyed,
        latches,
        matching,
        operations,
        outdated,
        page,
        queue_table,
        steps,
        walks,
    )
    from django_backwave.admin import rows as job_rows
    from django_backwave.admin import search as searching
    from django_backwave.admin.overview import viewer
    from django_backwave.admin.schedules import display as schedule_display
    from django_backwave.admin.schedules import forms as schedule_forms
    from django_backwave.admin.schedules import last_jobs
    from django_backwave.amqp import sequences
    from django_backwave.amqp.store import sequences as sequence_store
    from django_backwave.client import discovery, notes, payload, registry
    from django_backwave.client import limits as client_limits
    from django_backwave.core import actions as results
    from django_backwave.core import limits as core_limits
    from django_backwave.features.schedules import crontab
    from django_backwave.features.schedules import declared as declarations
    from django_backwave.features.schedules import reads as schedule_reads
    from django_backwave.features.schedules import schedule as scheduling
    from django_backwave.features.schedules.store import operate as schedule_store
    from django_backwave.monitoring import why
    from django_backwave.monitoring.reads import figures as figure_reads
    from django_backwave.monitoring.reads import latches as latch_reads
    from django_backwave.monitoring.reads import limits as limit_reads
    from django_backwave.monitoring.reads import listed
    from django_backwave.operations import limit_names
    from django_backwave.operations import names as name_reads
    from django_backwave.store import pending
    from django_backwave.store import tags as tag_store
    from django_backwave.store.latches import rows as latch_rows
    from django_backwave.store.limits import gates as limit_gates
    from django_backwave.store.operate import limits as limit_store
    from django_backwave.store.operate import pause as pause_store
    from django_backwave.store.reads import failures as failure_reads
    from django_backwave.store.reads import generations, monitor, relatives
    from django_backwave.store.reads import queues as queue_reads

#: Any other name is that of a module in this folder.
_HOMES = {
    "client_limits": "client.limits",
    "core_limits": "core.limits",
    "crontab": "features.schedules.crontab",
    "declarations": "features.schedules.declared",
    "discovery": "client.discovery",
    "failure_reads": "store.reads.failures",
    "figure_reads": "monitoring.reads.figures",
    "generations": "store.reads.generations",
    "job_rows": "admin.rows",
    "last_jobs": "admin.schedules.last_jobs",
    "latch_reads": "monitoring.reads.latches",
    "latch_rows": "store.latches.rows",
    "limit_gates": "store.limits.gates",
    "limit_names": "operations.limit_names",
    "limit_reads": "monitoring.reads.limits",
    "limit_store": "store.operate.limits",
    "listed": "monitoring.reads.listed",
    "monitor": "store.reads.monitor",
    "name_reads": "operations.names",
    "notes": "client.notes",
    "pause_store": "store.operate.pause",
    "payload": "client.payload",
    "pending": "store.pending",
    "queue_reads": "store.reads.queues",
    "registry": "client.registry",
    "relatives": "store.reads.relatives",
    "results": "core.actions",
    "schedule_display": "admin.schedules.display",
    "schedule_forms": "admin.schedules.forms",
    "schedule_reads": "features.schedules.reads",
    "schedule_store": "features.schedules.store.operate",
    "schedules": "schedules",
    "scheduling": "features.schedules.schedule",
    "searching": "admin.search",
    "sequence_store": "amqp.store.sequences",
    "sequences": "amqp.sequences",
    "tag_store": "store.tags",
    "viewer": "admin.overview.viewer",
    "why": "monitoring.why",
}

_loaded = cache(import_module)


class _Module:
    def __init__(self, path: str) -> None:
        self._path = path

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # copy, inspect and doctest probe for such names
            raise AttributeError(name)
        return getattr(_loaded(self._path), name)


if not TYPE_CHECKING:  # or a misspelt name would pass

    def __getattr__(name: str) -> _Module:
        if name.startswith("_"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return _Module("django_backwave." + _HOMES.get(name, f"admin.{name}"))
