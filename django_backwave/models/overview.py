"""A placeholder model that puts the overview page into the admin's sidebar, which lists only models."""

from django.utils.translation import gettext_lazy as _

from django_backwave.models.tally import Tally


class Overview(Tally):
    """A name for the admin, without a table, rows or permissions of its own."""

    class Meta:
        proxy = True
        verbose_name = _("overview")
        verbose_name_plural = _("overview")
        default_permissions = ()
