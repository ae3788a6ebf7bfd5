"""One admin site for each shard, and for each other database with an outbox or inbox.

The database is chosen by the URL. If it were stored in the session, switching databases in one browser tab
would make the other tabs act on the wrong database.
"""

from collections.abc import Iterator
from copy import copy
from functools import wraps
from typing import Any
from urllib.parse import quote

from django.contrib import admin
from django.contrib.auth.decorators import login_not_required
from django.core.exceptions import PermissionDenied
from django.db import DatabaseError, InterfaceError, connections
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import SimpleTemplateResponse
from django.urls import URLResolver, include, path, re_path, reverse
from django.utils.translation import gettext as _
from django.views.decorators.csrf import csrf_exempt

from django_backwave.admin.common import databases, unavailable
from django_backwave.admin.common.routing import original_routing, using_database
from django_backwave.store.database.unresponsive import fail_if_unresponsive

__all__ = ["urls"]

_APP_LABEL = "django_backwave"


def urls(site: admin.AdminSite = admin.site) -> list[URLResolver]:
    """Return a site for each alias in ``SHARDS`` and ``OTHER_DATABASES``, for ``include()``.

    Args:
        site: The project's admin site. The new sites share its login, permission checks and ModelAdmins.
    """
    return [
        path(f"{databases.alias_slug(alias)}/", DatabaseSite(site, alias).urls)
        for alias in databases.aliases_with_own_site()
    ]


class DatabaseSite(admin.AdminSite):
    """An admin site that shows BackWave's pages for one database. It uses the main admin site's login."""

    def __init__(self, main: admin.AdminSite, alias: str) -> None:
        super().__init__(databases.database_site_name(main, alias))
        self.backwave_main, self.alias = main, alias
        self.app_index_template = main.app_index_template
        self.empty_value_display = main.empty_value_display
        for name in ("_actions", "_global_actions"):  # actions that the project disabled stay disabled
            setattr(self, name, getattr(main, name))
        for model, model_admin in main._registry.items():
            if model._meta.app_label == _APP_LABEL and databases.database_has_admin_page(
                alias, str(model._meta.model_name)
            ):
                self._registry[model] = copy(model_admin)
                self._registry[model].admin_site = self

    def check(self, app_configs: Any) -> list[Any]:
        """Skip system checks, because the main site already checks the same ModelAdmins."""
        return []

    def has_permission(self, request: HttpRequest) -> bool:
        """Delegate the permission check to the main site."""
        with original_routing():
            return self.backwave_main.has_permission(request)

    def each_context(self, request: HttpRequest) -> dict[str, Any]:
        """Return the main site's context, which themes need, with this database's name as the title."""
        with original_routing():
            context = self.backwave_main.each_context(request)
        name = _("Jobs in %(database)s") % {"database": self.alias}
        return context | {
            "site_header": name,
            "site_title": name,
            "available_apps": self.get_app_list(request),
            "backwave_databases": databases.render_database_bar(self),
        }

    def admin_view(self, view: Any, cacheable: bool = False) -> Any:
        """Wrap a view so that the main site checks access, and the view queries this site's database."""
        return self.backwave_main.admin_view(self.on_database(view), cacheable)

    def on_database(self, view: Any) -> Any:
        """Wrap a view so that it queries this site's database, and gives the 503 page if that fails."""

        @wraps(view)
        def wrapper(request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
            request.current_app = self.name
            with using_database(self.alias):
                try:
                    with fail_if_unresponsive(self.alias):
                        return self._render_on_database(view(request, *args, **kwargs))
                except (DatabaseError, InterfaceError) as error:
                    return self._unavailable_response(request, error)

        return wrapper

    def get_urls(self) -> list[Any]:
        """Return this app's URLs. Every other URL, including the login, redirects to the main site."""
        return [
            path("", self.admin_view(self._index_view), name="index"),
            re_path(rf"^(?P<app_label>{_APP_LABEL})/$", self.admin_view(self.app_index), name="app_list"),
            *(
                path(f"{_APP_LABEL}/{model._meta.model_name}/", include(model_admin.urls))
                for model, model_admin in self._registry.items()
            ),
            re_path(rf"^(?P<url>{_APP_LABEL}(?:/.*)?)$", self.admin_view(self.catch_all_view)),
            re_path(r"(?P<rest>[\s\S]*)", self._redirect_to_main_site),
            # The catch-all above matches first. These patterns are here only so that the templates of a
            # project or a theme can reverse the main site's URL names.
            *self.backwave_main.get_urls(),
        ]

    def _index_view(self, request: HttpRequest) -> HttpResponse:
        if not self.get_app_list(request):
            raise PermissionDenied
        return HttpResponseRedirect(reverse("admin:app_list", args=[_APP_LABEL], current_app=self.name))

    @login_not_required
    @csrf_exempt
    def _redirect_to_main_site(self, request: HttpRequest, rest: str) -> HttpResponse:
        url = reverse("admin:index", current_app=self.backwave_main.name) + quote(rest.lstrip("/"))
        query = request.GET.urlencode()
        return HttpResponseRedirect(f"{url}?{query}" if query else url, preserve_request=True)

    def _render_on_database(self, response: Any) -> Any:
        """Make the response's template or stream query this site's database.

        Django would evaluate both after the view has returned, when that database is no longer selected.
        """
        if isinstance(response, SimpleTemplateResponse):
            response.render()
        elif response.streaming and not response.is_async:
            response.streaming_content = self._stream_on_database(iter(response.streaming_content))
        return response

    def _stream_on_database(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        while True:
            with using_database(self.alias):
                chunk = next(chunks, None)
            if chunk is None:
                return
            yield chunk

    def _unavailable_response(self, request: HttpRequest, error: Exception) -> HttpResponse:
        page = unavailable.error_response(request, self, self.alias, error)
        connection = connections[self.alias]
        if connection.settings_dict["ATOMIC_REQUESTS"] and connection.in_atomic_block:
            connection.set_rollback(True)  # the error is caught, so Django would otherwise commit
        return page
