"""Checks that alerts can reach people."""

from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Warning

from django_backwave import conf
from django_backwave.alerts.links import origin

_UNSENT = tuple(f"django.core.mail.backends.{each}." for each in ("console", "dummy", "filebased"))


def check_alerts(**_: Any) -> list[CheckMessage]:
    """Report mails that would reach nobody (W040), and links without a host (W041)."""
    return list(_doubts()) if conf.is_set("ALERT") and conf.value("ALERT") else []


def _doubts() -> Iterator[CheckMessage]:
    if conf.value("ALERT") == "django_backwave.alerts.mail_admins" and (cause := _why_unsent()):
        yield Warning(
            f"Alerts would reach nobody, because {cause}.",
            hint="Set ADMINS and a backend that sends mail, then run manage.py sendtestemail --admins.",
            id="django_backwave.W040",
        )
    if apps.is_installed("django.contrib.admin") and not (origin() or settings.DEBUG):
        yield Warning(
            "The links in alerts would have no host, because ALLOWED_HOSTS names no public domain.",
            hint='Set BACKWAVE["SITE_URL"], for example to "https://shop.example.com".',
            id="django_backwave.W041",
        )


def _why_unsent() -> str:
    if not settings.ADMINS:
        return "ADMINS is empty"
    given: Any = settings  # MAILERS replaces EMAIL_BACKEND in Django 6.1
    backend = given.MAILERS.get("default", {}).get("BACKEND", "") if given.is_overridden("MAILERS") else ""
    backend = backend or (given.EMAIL_BACKEND if given.is_overridden("EMAIL_BACKEND") else "")
    return f"{backend} sends no mail" if backend.startswith(_UNSENT) and not settings.DEBUG else ""
