"""Reads what the project has declared with add-ons, without importing an add-on that it doesn't use.

To declare something, the project must have imported the add-on's module.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from django_backwave.amqp.receivers import Receiver

_RECEIVERS = "django_backwave.amqp.receivers"
_SCHEDULES = "django_backwave.features.schedules.declared"


def declared_receivers() -> dict[str, Receiver]:
    """Return the declared message receivers, by broker queue."""
    return import_module(_RECEIVERS).declared() if _RECEIVERS in sys.modules else {}


def may_have_schedules() -> bool:
    """Whether the schedules add-on is imported, which is required to declare a schedule."""
    return _SCHEDULES in sys.modules


def modules_of_schedules() -> dict[str, str]:
    """Return the module of each schedule by name, except for those that Django's startup declares."""
    return import_module(_SCHEDULES).declaring_modules() if may_have_schedules() else {}
