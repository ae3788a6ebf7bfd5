"""Alerts: ``BACKWAVE["ALERT"]`` gets a digest for each change of what needs attention. See docs/alerts.md.

- ``look.py`` is one look at all databases. The thread in ``add_on.py`` and ``backwave_status`` call it.
- ``decide.py`` says what is news, ``digest.py`` words it, and ``links.py`` finds the admin's pages.
- ``store/`` lets one process look at a time, and keeps the findings.
- ``job_mails.py`` holds back the mails about single jobs.
"""

from django.conf import settings
from django.core import mail
from django.core.exceptions import ImproperlyConfigured

from django_backwave.alerts.digest import Digest, Problem

__all__ = ["Digest", "Problem", "mail_admins"]


def mail_admins(digest: Digest) -> None:
    """Mail a digest to ``ADMINS``. Raises ImproperlyConfigured if there are none, so that it isn't lost."""
    if not settings.ADMINS:
        raise ImproperlyConfigured("ADMINS is empty, so an alert would reach nobody. Add an address to it.")
    mail.mail_admins(digest.subject, digest.text)
