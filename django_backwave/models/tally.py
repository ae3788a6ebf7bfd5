"""The tally: running counts of ended attempts, so that charts and metrics never have to count jobs."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bounds import NAME_LENGTH, QUEUE_LENGTH
from django_backwave.models.fields import ExactCharField
from django_backwave.models.readable import ReadableManager
from django_backwave.models.routing import RoutedModel


class Tally(RoutedModel):
    """The count, run time and waiting time of similar attempts in one period.

    Attempts are grouped by job name, queue, outcome, error class and range of run time (``bucket``). The id
    is a hash of those fields and the period; see ``core/tally.py``.
    """

    id = models.UUIDField(_("id"), primary_key=True)
    span = models.SmallIntegerField(_("span"))
    minute = models.IntegerField(_("minute since 1970"), default=0)
    name = ExactCharField(_("name"), max_length=NAME_LENGTH)
    queue = ExactCharField(_("queue"), max_length=QUEUE_LENGTH)
    outcome = models.CharField(_("outcome"), max_length=12)
    error = ExactCharField(_("error class"), max_length=NAME_LENGTH)
    bucket = models.SmallIntegerField(_("bucket"), default=0)
    count = models.BigIntegerField(_("attempts"), default=0)
    seconds = models.FloatField(_("run time (s)"), default=0)
    waited = models.FloatField(_("wait (s)"), default=0)

    objects = ReadableManager()

    class Meta:
        verbose_name = _("tally")
        verbose_name_plural = _("tallies")
        default_permissions = ()
        indexes = (
            models.Index(name="backwave_tally_time", fields=["span", "minute"]),
            models.Index(name="backwave_tally_error", fields=["error", "name"]),
        )

    def __str__(self) -> str:
        return f"{self.name} {self.outcome}: {self.count}"
