"""Puts the overview into the admin's sidebar."""

from typing import TYPE_CHECKING, Any

from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.db.models import Model
from django.http import HttpRequest, HttpResponseRedirect
from django.urls import path, reverse
from django.utils.text import format_lazy
from django.utils.translation import gettext_lazy as _

from django_backwave.admin.common.base import ReadOnlyAdmin
from django_backwave.admin.lazy_imports import lazy_module
from django_backwave.models import Overview

if TYPE_CHECKING:
    from django_backwave.admin.overview import permissions
else:
    permissions = lazy_module("admin.overview.permissions")

# The admin sorts its menu by this name. The invisible leading space puts the overview first.
Overview._meta.verbose_name_plural = format_lazy(" {}", _("Overview"))


@admin.register(Overview)
class OverviewAdmin(ReadOnlyAdmin):
    """A sidebar entry that redirects to the app's index page, which shows the overview."""

    def get_urls(self) -> list[Any]:
        """Return only the URL that the sidebar links to, because this model has no rows."""
        view = self.admin_site.admin_view(self.changelist_view)
        return [path("", view, name="django_backwave_overview_changelist")]

    def has_view_permission(self, request: HttpRequest, obj: Model | None = None) -> bool:
        """Show the entry only to users who may see the overview."""
        return permissions.OverviewViewer.for_request(request, site_name=self.admin_site.name) is not None

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> Any:
        """Redirect to the overview, with the same query string."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        return HttpResponseRedirect(
            reverse(
                "admin:app_list",
                args=[self.opts.app_label],
                current_app=self.admin_site.name,
                query=request.GET,
            )
        )
