"""A placeholder model that puts the overview page into the admin's sidebar, which lists only models."""

from django.utils.translation import gettext_lazy as _

from django_backwave.models.tally import Tally


class Overview(Tally):
    """A proxy model that exists only to register the overview page in the admin. It has no table."""

    class Meta:
        proxy = True
        verbose_name = _("overview")
        verbose_name_plural = _("overview")
        default_permissions = ()
