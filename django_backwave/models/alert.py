"""The state of alerting: which findings were reported, and when a worker last polled for new ones."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.models.fields import ExactTextField, InstantField


class Alert(models.Model):
    """A table with a single row. Each database has a copy, and the copy with the highest ``version`` wins."""

    id = models.SmallIntegerField(_("id"), primary_key=True)
    taken_at = InstantField(_("taken at"), null=True)
    looked_at = InstantField(_("looked at"), null=True)
    version = models.BigIntegerField(_("version"), default=0)
    findings = ExactTextField(_("findings"), default="{}")

    class Meta:
        verbose_name = _("alert")
        verbose_name_plural = _("alerts")
        default_permissions = ()

    def __str__(self) -> str:
        return f"#{self.version}"
