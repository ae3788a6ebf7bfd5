"""The decorator that the metrics, health and progress views share."""

from collections.abc import Callable

from django.http import HttpResponse
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_safe

from django_backwave.base.views import non_atomic_view


def read_only_endpoint(view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
    """Decorate a view as read-only, uncached, non-atomic and exempt from LoginRequiredMiddleware.

    These views check access themselves. If the middleware redirected to the login page, an uptime check
    would get a 200 from that page, and report that all is well.
    """
    # This is what ``login_not_required`` does. Importing that decorator would require django.contrib.auth.
    vars(view)["login_required"] = False
    return non_atomic_view(never_cache(require_safe(view)))
