"""What all views outside the admin share."""

from collections.abc import Callable

from django.http import HttpResponse
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_safe

from django_backwave.store.database.transactions import non_atomic_view


def read_only_endpoint(view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
    """Decorate a view as read-only, uncached, non-atomic and exempt from LoginRequiredMiddleware.

    The views check access themselves. A redirect to the login page would look healthy to an uptime check.
    """
    vars(view)["login_required"] = False  # as ``login_not_required`` does, without django.contrib.auth
    return non_atomic_view(never_cache(require_safe(view)))
