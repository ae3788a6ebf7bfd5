"""Finds out which features a project uses, so that the menu and the filters can leave out the others."""

from contextlib import suppress

from django.db import DatabaseError, InterfaceError, connections
from django.db.models import Model
from django.http import HttpRequest

from django_backwave.conf import jobs_database
from django_backwave.models import JobSequence, Key, Latch, Limit, Outgoing, Schedule, Tag
from django_backwave.monitoring.reads import empty_tables
from django_backwave.store.database.privileges import is_read_denied
from django_backwave.store.database.timeouts import time_limit

#: The models of the optional features. A feature counts as used if its model's table has any row.
_FEATURE_MODELS: tuple[type[Model], ...] = (JobSequence, Key, Latch, Limit, Outgoing, Schedule, Tag)

#: The timeout of the query that looks for empty tables.
_TIMEOUT_SECONDS = 0.5

#: For each database, the models whose tables were empty at the last check. The admin pages of other apps
#: build their menu from this cache, so that BackWave adds no query to them.
_unused_by_database: dict[str, set[type[Model]]] = {}


def is_feature_unused(request: HttpRequest, model: type[Model], *, site: str) -> bool:
    """Whether the optional feature that this model belongs to is known to be unused (its table is empty)."""
    using, state = jobs_database(), vars(request)
    # Use only a connection that is already open, so the admin index never waits for an unreachable database.
    is_open = connections[using].connection is not None
    if is_open and "backwave_looked" not in state and _is_index_or_backwave_page(request, site):
        state["backwave_looked"] = True
        _unused_by_database[using] = _find_unused_models(using)
    return model in _unused_by_database.get(using, ())


def _is_index_or_backwave_page(request: HttpRequest, site: str) -> bool:
    """Whether the request is for this site's index or for one of its BackWave pages."""
    if (match := request.resolver_match) is None or match.namespaces[-1:] != [site]:
        return False
    names = (match.url_name or "", match.kwargs.get("app_label", ""))
    return match.url_name == "index" or any(each.startswith("django_backwave") for each in names)


def _find_unused_models(using: str) -> set[type[Model]]:
    with suppress(DatabaseError, InterfaceError), time_limit(_TIMEOUT_SECONDS, using):
        denied: set[type[Model]] = {JobSequence} if is_read_denied(JobSequence, using=using) else set()
        readable = [model for model in _FEATURE_MODELS if model not in denied]
        return denied | empty_tables.find_empty_models(readable, using=using)
    return set()
