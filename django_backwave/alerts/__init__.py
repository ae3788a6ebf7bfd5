"""Alerts: ``BACKWAVE["ALERT"]`` gets a digest for each change of what needs attention. See docs/alerts.md.

- ``poll.py`` checks all databases once. The thread in ``add_on.py`` and ``backwave_status`` call it.
- ``collect.py`` collects the findings: the things that need attention.
- ``decide.py`` decides which findings to report, ``digest.py`` words them, and ``links.py`` adds admin URLs.
- ``store/`` lets only one process poll at a time, and stores the findings.
- ``suppress_error_mails.py`` suppresses Django's error mails about single jobs.
"""

from django.conf import settings
from django.core import mail
from django.core.exceptions import ImproperlyConfigured

from django_backwave.alerts.digest import Digest, Problem
from django_backwave.base.admin_emails import admin_addresses

__all__ = ["Digest", "Problem", "mail_admins"]


def mail_admins(digest: Digest) -> None:
    """Mail a digest to ``ADMINS``. Raises ImproperlyConfigured if there are none, so no digest is lost."""
    try:
        addresses = admin_addresses()
    except ImproperlyConfigured as error:
        raise ImproperlyConfigured(
            f"{error}, so an alert would reach nobody. List an email address."
        ) from None
    subject = f"{settings.EMAIL_SUBJECT_PREFIX}{digest.subject}"
    mail.send_mail(subject, digest.text, settings.SERVER_EMAIL, addresses)
