"""The status row of a RabbitMQ consumer process. Only monitoring reads it."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bounds import WORKER_LENGTH
from django_backwave.models.fields import ExactCharField, InstantField, JSONTextField
from django_backwave.models.readable import ReadableManager
from django_backwave.models.routing import RoutedModel


class Consumer(RoutedModel):
    """One process of ``backwave_consume``. It has a row in each database to which its handlers write."""

    name = ExactCharField(_("name"), max_length=WORKER_LENGTH, primary_key=True)
    seen_at = InstantField(_("seen at"))
    # The broker queues to which the consumer is subscribed. Empty while RabbitMQ is unreachable.
    queues = JSONTextField(_("broker queues"))
    # When the running handler was called, or when its call began to wait for the database. Null while idle.
    busy_since = InstantField(_("busy since"), null=True)
    # The number of messages that the consumer could neither handle nor store.
    unacked = models.PositiveIntegerField(_("unacked messages"))

    objects = ReadableManager()

    class Meta:
        verbose_name = _("consumer")
        verbose_name_plural = _("consumers")
        default_permissions = ()

    def __str__(self) -> str:
        return str(self.name)

    @property
    def broker_queues(self) -> list[str]:
        """The names in ``queues``, ignoring invalid values from a manual edit."""
        return (
            [each for each in self.queues if isinstance(each, str)] if isinstance(self.queues, list) else []
        )
