"""Alerts: ``BACKWAVE["ALERT"]`` gets a digest for each change of what needs attention. See docs/alerts.md.

- ``poll.py`` is one look at all databases. The thread in ``add_on.py`` and ``backwave_status`` call it.
- ``collect.py`` collects what needs attention in them.
- ``decide.py`` says what is news, ``digest.py`` words it, and ``links.py`` finds the admin's pages.
- ``store/`` lets one process look at a time, and keeps the findings.
- ``suppress_error_mails.py`` holds back the mails about single jobs.
"""

from django.conf import settings
from django.core import mail
from django.core.exceptions import ImproperlyConfigured

from django_backwave.alerts.digest import Digest, Problem
from django_backwave.base.admin_emails import admin_addresses

__all__ = ["Digest", "Problem", "mail_admins"]


def mail_admins(digest: Digest) -> None:
    """Mail a digest to ``ADMINS``. Raises ImproperlyConfigured if there are none, so that it isn't lost."""
    try:
        addresses = admin_addresses()
    except ImproperlyConfigured as error:
        raise ImproperlyConfigured(
            f"{error}, so an alert would reach nobody. List an email address."
        ) from None
    subject = f"{settings.EMAIL_SUBJECT_PREFIX}{digest.subject}"
    mail.send_mail(subject, digest.text, settings.SERVER_EMAIL, addresses)
