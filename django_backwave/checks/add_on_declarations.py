"""Reads the project's declared schedules and message receivers, without importing a feature that is unused.

To declare one of these, the project must have imported the feature's module. So if that module is not in
``sys.modules``, nothing is declared.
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
    """Return the module that declares each schedule, by the schedule's name.

    Omits the schedules that are declared during Django's startup, because every worker finds those.
    """
    return import_module(_SCHEDULES).declaring_modules() if may_have_schedules() else {}
