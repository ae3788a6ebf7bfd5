"""The configuration and rate state of a limit, or of one of its lanes."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bounds import ACTOR_LENGTH, LANE_LENGTH
from django_backwave.models.fields import ExactCharField, InstantField, JSONTextField
from django_backwave.models.readable import Readable


class Limit(models.Model):
    """A limit, such as ``crm``, or one tenant's lane of a per-tenant limit, such as ``crm/tenant:7``."""

    key = ExactCharField(_("key"), max_length=LANE_LENGTH, primary_key=True)

    # The values that the latest worker's code declares. They are set on a limit's row, not on its lanes.
    each = models.BooleanField(_("for each"), default=False)
    at_once = models.PositiveIntegerField(_("at once"), null=True)
    starts = models.PositiveIntegerField(_("starts"), null=True)
    per = models.FloatField(_("per (s)"), null=True)
    # The job names under this limit, for the admin and alerts. Workers use the limits in their own code.
    jobs = JSONTextField(_("job names"), null=True)

    # An operator's overrides. A lane's overrides take precedence over its limit's, and both over the code.
    set_at_once = models.PositiveIntegerField(_("at once, as set"), null=True)
    set_starts = models.PositiveIntegerField(_("starts, as set"), null=True)
    set_per = models.FloatField(_("per (s), as set"), null=True)
    set_by = ExactCharField(_("set by"), max_length=ACTOR_LENGTH, default="")

    # ``spent`` is how many starts were used and not yet refilled at ``spent_at``. ``takes`` is a version that
    # increases with each write of ``spent``. Without a rate, ``spent_at`` is when the limit was last closed.
    spent = models.FloatField(_("spent"), default=0.0)
    spent_at = InstantField(_("spent at"))
    takes = models.BigIntegerField(_("takes"), default=0)
    closed_until = InstantField(_("closed until"), null=True)

    # ``turn`` names the jobs that filled the limit at ``turn_since``, as "first limit/queue". If
    # ``turn_until`` is set, it names the jobs for which one start is reserved until then. Both times are Unix
    # times in microseconds.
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
        """The names in ``jobs``, ignoring invalid values from a manual edit."""
        return [name for name in self.jobs if isinstance(name, str)] if isinstance(self.jobs, list) else []
