"""Checks that alerts can reach people."""

from typing import Any

from django.conf import settings
from django.core.checks import CheckMessage, Warning
from django.core.exceptions import ImproperlyConfigured

from django_backwave import conf
from django_backwave.base.admin_emails import admin_addresses

_NON_SENDING_BACKENDS = tuple(
    f"django.core.mail.backends.{each}." for each in ("console", "dummy", "filebased")
)


def check_alerts(**_: Any) -> list[CheckMessage]:
    """Report alert emails that would reach nobody (W040)."""
    is_mailed = conf.is_set("ALERT") and conf.value("ALERT") == "django_backwave.alerts.mail_admins"
    if not (cause := is_mailed and _why_mail_is_not_sent()):
        return []
    return [
        Warning(
            f"Alerts would reach nobody, because {cause}.",
            hint="Set ADMINS and a backend that sends mail directly, or name a function of your own in "
            "ALERT. manage.py sendtestemail --admins tries the backend.",
            id="django_backwave.W040",
        )
    ]


def _why_mail_is_not_sent() -> str:
    try:
        admin_addresses()
    except ImproperlyConfigured as error:
        return str(error)
    given: Any = settings  # EMAIL_BACKEND is deprecated, but counts in a project without MAILERS
    backend = given.MAILERS.get("default", {}).get("BACKEND", "") if given.is_overridden("MAILERS") else ""
    backend = backend or (given.EMAIL_BACKEND if given.is_overridden("EMAIL_BACKEND") else "")
    office = getattr(settings, "POST_OFFICE", {})
    job_backends = ["djcelery_email."]
    if office.get("CELERY_ENABLED") and office.get("DEFAULT_PRIORITY") != "now":
        job_backends.append("post_office.")
    if conf.has_celery() and backend.startswith(tuple(job_backends)):
        return f"{backend} sends mail through a job, which waits while workers are dead or stuck"
    return (
        f"{backend} sends no mail" if backend.startswith(_NON_SENDING_BACKENDS) and not settings.DEBUG else ""
    )
