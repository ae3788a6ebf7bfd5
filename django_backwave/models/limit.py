"""The limit: its numbers and its pace, or those of one of its lanes."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bounds import ACTOR_LENGTH, LANE_LENGTH
from django_backwave.models.fields import ExactCharField, InstantField, JSONTextField
from django_backwave.models.readable import Readable


class Limit(models.Model):
    """A limit, ``crm``, or a lane of one that counts for each tenant, ``crm/tenant:7``."""

    key = ExactCharField(_("key"), max_length=LANE_LENGTH, primary_key=True)

    # What the latest worker's code declares; only on a limit's own row.
    each = models.BooleanField(_("for each"), default=False)
    at_once = models.PositiveIntegerField(_("at once"), null=True)
    starts = models.PositiveIntegerField(_("starts"), null=True)
    per = models.FloatField(_("per (s)"), null=True)
    # The names of the jobs that pass it, for pages and alarms. Workers follow their own code.
    jobs = JSONTextField(_("job names"), null=True)

    # An operator's numbers. A lane's count before its limit's, and both before the code's.
    set_at_once = models.PositiveIntegerField(_("at once, as set"), null=True)
    set_starts = models.PositiveIntegerField(_("starts, as set"), null=True)
    set_per = models.FloatField(_("per (s), as set"), null=True)
    set_by = ExactCharField(_("set by"), max_length=ACTOR_LENGTH, default="")

    # The starts that the pace had not earned back at spent_at. ``takes`` rises with each write of them.
    # Without a pace, spent_at is the time of the last closing.
    spent = models.FloatField(_("spent"), default=0.0)
    spent_at = InstantField(_("spent at"))
    takes = models.BigIntegerField(_("takes"), default=0)
    closed_until = InstantField(_("closed until"), null=True)

    # Whose jobs filled it at turn_since, as "first limit/queue". With turn_until: for whom one start is kept
    # until then. Both are Unix times in microseconds.
    turn = ExactCharField(_("turn"), max_length=LANE_LENGTH, null=True)
    turn_since = models.BigIntegerField(_("turn since"), null=True)
    turn_until = models.BigIntegerField(_("turn until"), null=True)

    objects = Readable.as_manager()

    class Meta:
        verbose_name = _("limit")
        verbose_name_plural = _("limits")
        default_permissions = ("view",)

    def __str__(self) -> str:
        return str(self.key)

    @property
    def job_names(self) -> list[str]:
        """The names in ``jobs``, whatever an edit by hand has left there."""
        return [name for name in self.jobs if isinstance(name, str)] if isinstance(self.jobs, list) else []
