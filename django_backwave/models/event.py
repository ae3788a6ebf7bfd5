"""An event that was sent to a job, stored until the job receives it."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.steps import STEP_LENGTH
from django_backwave.models.fields import ExactCharField, InstantField, JSONTextField
from django_backwave.models.indexes import FilledIndex
from django_backwave.models.job import Job
from django_backwave.models.readable import ReadableManager
from django_backwave.models.routing import RoutedModel


class Event(RoutedModel):
    """A named value sent to one job. The step that receives the event deletes the row."""

    # No foreign key constraint, because with one an insert would lock the job's row.
    job = models.ForeignKey(
        Job, models.CASCADE, db_constraint=False, db_index=False, related_name="+", verbose_name=_("job")
    )
    name = ExactCharField(_("name"), max_length=STEP_LENGTH)
    value = JSONTextField(_("value"))
    sent_at = InstantField(_("sent at"))
    # True while the job may still have to be woken up to receive this event; null afterwards.
    fresh = models.BooleanField(_("fresh"), null=True)

    objects = ReadableManager()

    class Meta:
        verbose_name = _("event")
        verbose_name_plural = _("events")
        default_permissions = ()
        indexes = (
            models.Index(name="backwave_event_job", fields=["job", "name", "id"]),
            FilledIndex(name="backwave_event_fresh", fields=["fresh", "id"]),
        )

    def __str__(self) -> str:
        return f"{self.name} for {self.job_id}"
