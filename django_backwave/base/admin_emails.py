"""Reads the email addresses in the ``ADMINS`` setting."""

from collections.abc import Iterable

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.functional import Promise


def admin_addresses() -> list[str]:
    """Return the addresses. Raises ImproperlyConfigured if there are none, or if an entry can't be used.

    Django has deprecated (name, address) pairs, but still mails to them, so both forms are accepted.
    """
    admins: object = settings.ADMINS
    if not admins:
        raise ImproperlyConfigured("ADMINS is empty")
    if isinstance(admins, str | Promise) or not isinstance(admins, Iterable):
        raise ImproperlyConfigured("ADMINS is not a list")
    return [_parse_admin_entry(entry) for entry in admins]


def _parse_admin_entry(entry: object) -> str:
    match entry:
        case (str() | Promise()) as address:
            return str(address)
        case [_, (str() | Promise()) as address]:
            return str(address)
    raise ImproperlyConfigured(
        f"ADMINS has {entry!r}, which is neither an address nor a (name, address) pair"
    )
