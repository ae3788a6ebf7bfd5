"""Records the messages that were received, so that duplicates can be recognised."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.models.fields import InstantField
from django_backwave.models.routing import RoutedManager, RoutedModel


class Received(RoutedModel):
    """One message that was applied, written in the transaction of its effect (G17).

    ``id`` is a hash of the source and the message's id; see ``core/bridge.py``. ``digest`` is a hash of the
    message's content, which distinguishes a true duplicate from another message with the same id.
    """

    id = models.UUIDField(_("id"), primary_key=True)
    received_at = InstantField(_("received at"))
    digest = models.BigIntegerField(_("digest"), null=True)

    objects = RoutedManager["Received"]()

    class Meta:
        verbose_name = _("received message")
        verbose_name_plural = _("received messages")
        default_permissions = ()
        indexes = (models.Index(name="backwave_received_at", fields=["received_at"]),)

    def __str__(self) -> str:
        return str(self.id)
