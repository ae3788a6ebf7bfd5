"""The queries with which a sweep finds its work."""

from django_backwave.features.steps.store import events
from django_backwave.store.latches import sweep
from django_backwave.store.maintenance import expire

SWEEP_QUERY_BUILDERS = (
    expire.lapsed_lease_queries,
    expire.expired_job_queries,
    sweep.sweep_queries,
    events.sweep_queries,
)
