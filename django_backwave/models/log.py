"""The log: what a handler has logged in one attempt."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.models.fields import ExactTextField
from django_backwave.models.job import Job
from django_backwave.models.readable import ReadableManager
from django_backwave.models.routing import RoutedModel


class Log(RoutedModel):
    """The first and last log lines of a finished or running attempt. Only its worker writes the row."""

    id = models.UUIDField(_("id"), primary_key=True)
    # No foreign key constraint, because with one an insert would lock the job's row.
    job = models.ForeignKey(
        Job, models.CASCADE, db_constraint=False, db_index=False, related_name="+", verbose_name=_("job")
    )
    attempt = models.PositiveIntegerField(_("attempt"))
    start_number = models.IntegerField(_("start number"))
    text = ExactTextField(_("text"))

    objects = ReadableManager()

    class Meta:
        verbose_name = _("log")
        verbose_name_plural = _("logs")
        default_permissions = ()
        indexes = (models.Index(name="backwave_log_job", fields=["job", "attempt"]),)

    def __str__(self) -> str:
        return f"{self.job_id} #{self.attempt}"
