"""The lease: a proxy model of ``Job``, because a lease is stored in the row that the fence updates."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar

from django.utils.translation import gettext_lazy as _

from django_backwave.core.states import JobState
from django_backwave.models.job import Job
from django_backwave.models.readable import Readable
from django_backwave.models.routing import RoutedManager


class LeaseQuerySet(Readable["Lease"]):
    """Filters for leases. ``now`` may be a datetime or an SQL expression."""

    def held_by(self, worker: str, attempt: int | None = None) -> LeaseQuerySet:
        """Filter to the leases that a worker holds, optionally for one attempt number."""
        if attempt is None:
            return self.filter(worker=worker)
        return self.filter(worker=worker, attempt=attempt)

    def live(self, now: Any) -> LeaseQuerySet:
        """Filter to unexpired leases. A lease has expired at exactly ``lease_expires_at``."""
        return self.filter(lease_expires_at__gt=now)

    def expired(self, now: Any) -> LeaseQuerySet:
        """Filter to expired leases, including those that the sweep has not yet ended."""
        return self.filter(lease_expires_at__lte=now)

    def of(self, job_ids: Sequence[Any]) -> LeaseQuerySet:
        """Filter to the leases of these jobs."""
        return self.filter(pk__in=job_ids)


class LeaseManager(RoutedManager.from_queryset(LeaseQuerySet)):  # type: ignore[misc]
    """Leases are the jobs that are RUNNING."""

    def get_queryset(self) -> LeaseQuerySet:
        """Keep running jobs only."""
        queryset: LeaseQuerySet = super().get_queryset()
        return queryset.filter(state=JobState.RUNNING.value)


class Lease(Job):
    """Who holds which job, and until when.

    Leases have no table of their own. A condition on a joined table would compile to ``id IN (SELECT …)``,
    which the database does not re-evaluate after waiting for a lock, so it could not act as the fence (G4).
    """

    objects: ClassVar[LeaseManager] = LeaseManager()

    class Meta:
        proxy = True
        verbose_name = _("lease")
        verbose_name_plural = _("leases")
        default_permissions = ("view",)
