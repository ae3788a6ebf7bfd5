"""The state of alerting: which problems were already reported, and when a worker last checked for more."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.models.fields import ExactTextField, InstantField
from django_backwave.models.routing import RoutedManager, RoutedModel

#: The id of the row whose ``looked_at`` says when a worker last exited. See ``store/running/last_worker.py``.
LAST_WORKER_EXIT_ID = 2


class Alert(RoutedModel):
    """The alerting state, in the row with the id 1.

    Each database has a copy of the row. The copy with the highest ``version`` is the current one.
    """

    id = models.SmallIntegerField(_("id"), primary_key=True)
    taken_at = InstantField(_("taken at"), null=True)
    looked_at = InstantField(_("looked at"), null=True)
    version = models.BigIntegerField(_("version"), default=0)
    findings = ExactTextField(_("findings"), default="{}")

    objects = RoutedManager["Alert"]()

    class Meta:
        verbose_name = _("alert")
        verbose_name_plural = _("alerts")
        default_permissions = ()

    def __str__(self) -> str:
        return f"#{self.version}"
