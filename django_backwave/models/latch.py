"""The latch, which holds a job back until one other job has ended."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.models.indexes import FilledIndex
from django_backwave.models.job import Job
from django_backwave.models.readable import Readable


class Latch(models.Model):
    """Links a child job to one parent. It exists as long as the child, and opens under the child's lock."""

    parent_id = models.UUIDField(_("parent"))
    child = models.ForeignKey(
        Job, models.CASCADE, db_constraint=False, db_index=False, related_name="+", verbose_name=_("child")
    )
    # The child's ``if_failed`` option, or HOLD or ORDER from ``core/latches.py``.
    if_failed = models.CharField(_("if failed"), max_length=10)
    # The parent's state when the latch was opened, or BY_HAND. Null means shut. A parent that was discarded
    # with ``done=True`` counts as succeeded.
    ended_as = models.SmallIntegerField(_("ended as"), null=True)
    # Whether the sweep has yet to set the parent's ``latching`` for this latch.
    fresh = models.BooleanField(_("fresh"), null=True)

    objects = Readable.as_manager()

    class Meta:
        verbose_name = _("latch")
        verbose_name_plural = _("latches")
        default_permissions = ()
        indexes = (
            models.Index(name="backwave_latch_parent", fields=["parent_id", "ended_as", "if_failed"]),
            models.Index(name="backwave_latch_child", fields=["child", "ended_as"]),
            FilledIndex(name="backwave_latch_fresh", fields=["fresh", "id"]),
        )

    def __str__(self) -> str:
        return f"{self.child_id} after {self.parent_id}"
