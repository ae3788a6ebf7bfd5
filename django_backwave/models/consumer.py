"""The row in which a consumer of broker queues describes itself. Only monitoring reads it."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bounds import WORKER_LENGTH
from django_backwave.models.fields import ExactCharField, InstantField, JSONTextField
from django_backwave.models.readable import Readable


class Consumer(models.Model):
    """One process of ``backwave_consume``. It has a row in each database to which its handlers write."""

    name = ExactCharField(_("name"), max_length=WORKER_LENGTH, primary_key=True)
    seen_at = InstantField(_("seen at"))
    # The broker queues to which it is subscribed now: none while RabbitMQ is away.
    queues = JSONTextField(_("broker queues"))
    # When the handler that runs now was called, or since when its call has waited for the database.
    busy_since = InstantField(_("busy since"), null=True)
    # The messages that it could neither apply nor store.
    unacked = models.PositiveIntegerField(_("unacked messages"))

    objects = Readable.as_manager()

    class Meta:
        verbose_name = _("consumer")
        verbose_name_plural = _("consumers")
        default_permissions = ()

    def __str__(self) -> str:
        return str(self.name)

    @property
    def broker_queues(self) -> list[str]:
        """The names in ``queues``, without whatever else somebody has written there."""
        return (
            [each for each in self.queues if isinstance(each, str)] if isinstance(self.queues, list) else []
        )
