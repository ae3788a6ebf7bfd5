"""The pause: a queue or a job name whose jobs workers currently don't claim."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bounds import ACTOR_LENGTH, NAME_LENGTH
from django_backwave.models.fields import ExactCharField, InstantField
from django_backwave.models.readable import ReadableManager
from django_backwave.models.routing import RoutedModel


class Pause(RoutedModel):
    """One paused queue or job name. Workers read these rows with each heartbeat."""

    class Kind(models.TextChoices):
        """The kind of a pause's target."""

        QUEUE = "queue", _("queue")
        NAME = "name", _("job name")

    kind = models.CharField(_("kind"), max_length=5, choices=Kind)
    target = ExactCharField(_("queue or job name"), max_length=NAME_LENGTH)
    at = InstantField(_("since"))
    actor = ExactCharField(_("actor"), max_length=ACTOR_LENGTH, blank=True, default="")

    objects = ReadableManager()

    class Meta:
        verbose_name = _("pause")
        verbose_name_plural = _("queues and pauses")
        default_permissions = ("view",)
        constraints = (models.UniqueConstraint(name="backwave_pause", fields=["kind", "target"]),)

    def __str__(self) -> str:
        return f"{self.kind} {self.target}"
