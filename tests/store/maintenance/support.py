"""The queries with which a sweep finds its work."""

from django_backwave.features.steps.store import events
from django_backwave.store.latches import sweep
from django_backwave.store.maintenance import expire, lease_grace

SWEEP_QUERY_BUILDERS = (
    lease_grace.ending_lease_queries,
    expire.expired_job_queries,
    sweep.sweep_queries,
    events.sweep_queries,
)
