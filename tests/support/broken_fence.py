"""Takes a condition out of the ORM's fence, for the tests that must notice such a gap."""

from django_backwave.models.lease import LeaseQuerySet


def lease_filter_ignoring(lookup):
    """Return a replacement for `LeaseQuerySet.filter` that drops one lookup, such as "worker"."""
    real_filter = LeaseQuerySet.filter

    def filter_without_lookup(leases, *conditions, **lookups):
        lookups.pop(lookup, None)
        return real_filter(leases, *conditions, **lookups)

    return filter_without_lookup
