"""The latch, which holds a job back until one other job has ended."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.models.indexes import FilledIndex
from django_backwave.models.job import Job
from django_backwave.models.readable import ReadableManager
from django_backwave.models.routing import RoutedModel


class Latch(RoutedModel):
    """Makes a child job wait for one parent job. The latch is "opened" by setting ``ended_as``.

    That happens while the child's row is locked. The latch is deleted together with the child.
    """

    parent_id = models.UUIDField(_("parent"))
    child = models.ForeignKey(
        Job, models.CASCADE, db_constraint=False, db_index=False, related_name="+", verbose_name=_("child")
    )
    # What the child does if the parent fails: its ``if_failed`` option, or one of the internal values HOLD
    # and ORDER, which ``core/latches.py`` describes.
    if_failed = models.CharField(_("if failed"), max_length=10)
    # The state in which the parent ended, or BY_HAND if an operator released the child. Null while the child
    # still waits. A parent that was discarded with ``done=True`` counts as succeeded.
    ended_as = models.SmallIntegerField(_("ended as"), null=True)
    # True while the parent's ``Job.latching`` flag may not yet show that this child waits, for example
    # because the enqueue couldn't lock the parent's row. A worker's periodic sweep then sets the flag.
    fresh = models.BooleanField(_("fresh"), null=True)

    objects = ReadableManager()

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
