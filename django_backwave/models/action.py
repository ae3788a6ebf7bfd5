"""The audit log: who did what to which job, queue, job name or schedule, and when."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bounds import ACTOR_LENGTH, NAME_LENGTH, QUEUE_LENGTH, SCHEDULE_ID_LENGTH
from django_backwave.models.fields import ExactCharField, ExactTextField, InstantField
from django_backwave.models.readable import ReadableManager
from django_backwave.models.routing import RoutedModel


class Action(RoutedModel):
    """One operator action, written in the transaction of its effect. It outlives the job.

    ``actor`` is a string with the user's primary key and name, so it needs no user table and outlives users.
    """

    at = InstantField(_("at"))
    actor = ExactCharField(_("actor"), max_length=ACTOR_LENGTH)
    verb = models.CharField(_("action"), max_length=20)
    job_id = models.UUIDField(_("job"), null=True, db_index=True)
    queue = ExactCharField(_("queue"), max_length=QUEUE_LENGTH, blank=True, default="")
    name = ExactCharField(_("job name"), max_length=NAME_LENGTH, blank=True, default="", db_default="")
    result = models.CharField(_("result"), max_length=100, blank=True, default="")
    schedule = ExactCharField(_("schedule"), max_length=SCHEDULE_ID_LENGTH, null=True)
    # Extra text: the note of a discard, the numbers set for a limit, or a schedule's old and new time.
    detail = ExactTextField(_("detail"), null=True)

    objects = ReadableManager()

    class Meta:
        verbose_name = _("action")
        verbose_name_plural = _("actions")
        default_permissions = ("view",)

    def __str__(self) -> str:
        return f"{self.actor}: {self.verb} {self.job_id or self.queue or self.schedule or self.name}"
