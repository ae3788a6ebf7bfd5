"""The metrics view for Prometheus, and the health view for uptime checks."""

from functools import cache
from typing import Any

from django import forms
from django.apps import apps
from django.db import DatabaseError, InterfaceError
from django.http import HttpRequest, HttpResponse
from django.utils.crypto import constant_time_compare

from django_backwave import conf
from django_backwave.client.payload import shown
from django_backwave.core.user_input import misread_warning
from django_backwave.logs import get_logger, warn_once
from django_backwave.monitoring.health import problems
from django_backwave.monitoring.rules import thresholds_of
from django_backwave.views.common import endpoint

logger = get_logger("monitoring")


class _Flag(forms.CharField):
    def clean(self, value: Any) -> bool:
        word = "no" if value is None else value.strip().lower()
        if word not in ("", "1", "true", "yes", "0", "false", "no"):
            raise forms.ValidationError("Enter 1 or 0.")
        return word not in ("0", "false", "no")


class _Limits(forms.Form):
    max_due_age = forms.FloatField(min_value=0, required=False)
    max_dead = forms.IntegerField(min_value=0, required=False)
    max_paused = forms.FloatField(min_value=0, required=False)
    max_running = forms.FloatField(min_value=0, required=False)
    require_served = _Flag(required=False)


@endpoint
def metrics(request: HttpRequest) -> HttpResponse:
    """Return the metrics in Prometheus's text format."""
    if not _is_trusted(request):
        return _refusal()
    try:
        from prometheus_client import generate_latest
    except ImportError:
        return _plain(501, "Metrics need prometheus-client. Install django-backwave's extra [prometheus].")
    return HttpResponse(
        generate_latest(_collector()), content_type="text/plain; version=0.0.4; charset=utf-8"
    )


@cache
def _collector() -> Any:
    from django_backwave.contrib.prometheus import BackWaveCollector

    return BackWaveCollector()


@endpoint
def health(request: HttpRequest) -> HttpResponse:
    """Return 200 or 503.

    Only authorized clients get the reasons and may set thresholds, because both reveal the metrics.
    """
    given = {name.strip().lower().replace("-", "_"): value for name, value in request.GET.items()}
    form, trusted = _Limits(given), _is_trusted(request)
    # Reject unknown parameters, or a misspelt threshold would report "ok". "_" is allowed as a cache buster.
    if unknown := sorted(given.keys() - form.fields.keys() - {"_"}):
        return _plain(400, f"There is no parameter {shown(unknown[0])}. Use {', '.join(form.fields)}.")
    if given.keys() & form.fields.keys() and not trusted:
        return _refusal()
    if not form.is_valid():
        return _plain(
            400,
            *(f"{name} can't be {shown(given[name])}. {errors[0]}" for name, errors in form.errors.items()),
        )
    for name in ("max_due_age", "max_paused", "max_running", "max_dead"):
        unit = "jobs" if name == "max_dead" else "seconds"
        if warning := misread_warning(str(given.get(name)), unit):
            warn_once(logger, "action=doubtful_number parameter=%s: %s", name, warning)
    if found := problems(thresholds_of(form.cleaned_data)):
        return _plain(503, "trouble", *(found if trusted else ()))
    return _plain(200, "ok")


def _is_trusted(request: HttpRequest) -> bool:
    scheme, _, sent = request.headers.get("Authorization", "").strip().partition(" ")
    token = conf.metrics_token()
    if token and scheme.lower() == "bearer" and constant_time_compare(sent.strip(), token):
        return True
    user: Any = getattr(request, "user", None)
    try:
        may_view = getattr(user, "is_staff", False) and user.has_perm("django_backwave.view_job")
        return bool(may_view) and not _is_limited(request)
    except (DatabaseError, InterfaceError):  # the session's database is unreachable
        return False


def _is_limited(request: HttpRequest) -> bool:
    """Whether the admin hides some jobs from this user. The metrics would include the hidden jobs."""
    if not apps.is_installed("django.contrib.admin"):
        return False
    from django_backwave.admin.jobs.visibility import hides_jobs

    return hides_jobs(request)


def _refusal() -> HttpResponse:
    response = _plain(
        401,
        "Send BACKWAVE['METRICS_TOKEN'] as 'Authorization: Bearer TOKEN', or log in as staff with view_job "
        "who sees all jobs in the admin.",
    )
    response["WWW-Authenticate"] = "Bearer"
    return response


def _plain(status: int, *lines: str) -> HttpResponse:
    return HttpResponse("\n".join(lines) + "\n", status=status, content_type="text/plain; charset=utf-8")
