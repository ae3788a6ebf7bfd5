"""A limit with ``at_once=N`` has up to N "places", and each job that runs under it holds one of them."""

from typing import Any

from django.db import models
from django.db.models import OuterRef, Subquery
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bounds import LANE_LENGTH
from django_backwave.models.fields import ExactCharField
from django_backwave.models.job import Job
from django_backwave.models.readable import ReadableManager
from django_backwave.models.routing import RoutedModel


class Place(RoutedModel):
    """One of a limit's ``at_once`` places, with the job and attempt that last took it.

    The place counts as free as soon as that attempt stops running, so a crashed worker can't leak it.
    """

    id = ExactCharField(_("id"), max_length=LANE_LENGTH, primary_key=True)
    gate = ExactCharField(_("gate"), max_length=LANE_LENGTH)
    number = models.PositiveIntegerField(_("number"))
    job_id = models.UUIDField(_("job"), null=True)
    attempt = models.PositiveIntegerField(_("attempt"), default=0)
    fence = models.BigIntegerField(_("fencing number"))

    objects = ReadableManager()

    class Meta:
        verbose_name = _("place")
        verbose_name_plural = _("places")
        default_permissions = ()
        indexes = (models.Index(name="backwave_place_gate", fields=["gate"]),)

    def __str__(self) -> str:
        return str(self.id)

    @staticmethod
    def holder_state() -> Any:
        """Return a subquery for the state of the job that last took this place.

        It gives NULL if that job was deleted, or has been claimed again since.
        """
        return Subquery(
            Job.objects.filter(pk=OuterRef("job_id"), attempt=OuterRef("attempt")).values("state")
        )
