"""A Celery project with our hook and with Sentry's defaults, which include its Celery integration."""

from tests.contrib.celery.settings import BACKWAVE as OF_CELERY
from tests.contrib.sentry_settings import *  # noqa: F403

BACKWAVE = OF_CELERY | {"AROUND": ["django_backwave.contrib.sentry.around"]}
