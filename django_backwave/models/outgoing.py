"""Messages in a sequence that RabbitMQ has not yet confirmed. Other messages are stored in their jobs."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bridge import SEQUENCE_LENGTH
from django_backwave.models.fields import ExactCharField, ExactTextField, InstantField, JSONTextField
from django_backwave.models.readable import Readable


class Outgoing(models.Model):
    """One message. Within a sequence the ids rise in the order of the commits.

    ``refusal`` says why the last try failed, starting with the error's class.
    """

    id = models.BigAutoField(_("number"), primary_key=True)
    sequence = ExactCharField(_("sequence"), max_length=SEQUENCE_LENGTH)
    message = JSONTextField(_("message"))
    created_at = InstantField(_("published at"))
    refusal = ExactTextField(_("refusal"), default="")

    objects = Readable.as_manager()

    class Meta:
        verbose_name = _("message in a sequence")
        verbose_name_plural = _("messages in sequences")
        default_permissions = ("view", "delete")
        indexes = (models.Index(name="backwave_outgoing_sequence", fields=["sequence", "id"]),)

    def __str__(self) -> str:
        return f"{self.sequence} #{self.pk}"

    @property
    def error(self) -> str:
        """The error class in ``refusal``. Unlike the message after it, the class is never sensitive."""
        return str(self.refusal).partition(":")[0]
