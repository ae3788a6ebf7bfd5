"""Ordered RabbitMQ messages that are waiting to be published and confirmed.

A message without a sequence needs no such row, because it is stored in the job that publishes it.
"""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bridge import SEQUENCE_LENGTH
from django_backwave.models.fields import ExactCharField, ExactTextField, InstantField, JSONTextField
from django_backwave.models.readable import ReadableManager
from django_backwave.models.routing import RoutedModel


class Outgoing(RoutedModel):
    """One unconfirmed message of a sequence. Within a sequence, the ids rise in the order of the commits.

    ``refusal`` says why the last try failed, starting with the error's class.
    """

    id = models.BigAutoField(_("number"), primary_key=True)
    sequence = ExactCharField(_("sequence"), max_length=SEQUENCE_LENGTH)
    message = JSONTextField(_("message"))
    created_at = InstantField(_("published at"))
    refusal = ExactTextField(_("refusal"), default="")

    objects = ReadableManager()

    class Meta:
        verbose_name = _("message in a sequence")
        verbose_name_plural = _("messages in sequences")
        default_permissions = ("view", "delete")
        indexes = (models.Index(name="backwave_outgoing_sequence", fields=["sequence", "id"]),)

    def __str__(self) -> str:
        return f"{self.sequence} #{self.pk}"

    @property
    def error(self) -> str:
        """The error class at the start of ``refusal``, without the message, which may hold sensitive data."""
        return str(self.refusal).partition(":")[0]
