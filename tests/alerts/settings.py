"""Settings of the processes that alert.

BACKWAVE_TEST_BASE    the settings that these extend
BACKWAVE_TEST_MAILS   the journal that gets the subject of each mail
BACKWAVE_TEST_ALERT   the setting ALERT, if it is not to mail
BACKWAVE_TEST_STILL   the threshold max_standstill. A finding then needs no second look.
"""

import os
from importlib import import_module

_base = import_module(os.environ.get("BACKWAVE_TEST_BASE", "tests.worker.settings"))
globals().update({name: value for name, value in vars(_base).items() if name.isupper()})

BACKWAVE = _base.BACKWAVE | {
    "ALERT": os.environ.get("BACKWAVE_TEST_ALERT", "django_backwave.alerts.mail_admins") or None,
    "SITE_URL": "https://shop.example.com",
    "THRESHOLDS": {"max_standstill": float(os.environ.get("BACKWAVE_TEST_STILL", "120"))},
}
INSTALLED_APPS = [*_base.INSTALLED_APPS, "tests.alerts.support.FastAlertsConfig"]
ADMINS = ["ada@example.com"]
MAILERS = {"default": {"BACKEND": "tests.alerts.support.JournalEmailBackend"}}
