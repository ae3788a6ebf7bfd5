"""System checks of settings, handlers and databases.

Each has an id, a hint, and a heading of the same name in docs/checks.md.
"""

from django_backwave.checks.alerts import check_alerts
from django_backwave.checks.celery import check_celery
from django_backwave.checks.databases import check_databases, check_row_locks
from django_backwave.checks.deployment import check_deployment
from django_backwave.checks.handlers import check_handlers
from django_backwave.checks.rabbitmq import check_rabbitmq
from django_backwave.checks.runners import check_runners
from django_backwave.checks.settings import check_options, check_sentry, check_settings

__all__ = [
    "check_alerts",
    "check_celery",
    "check_databases",
    "check_deployment",
    "check_handlers",
    "check_options",
    "check_rabbitmq",
    "check_row_locks",
    "check_runners",
    "check_sentry",
    "check_settings",
]
