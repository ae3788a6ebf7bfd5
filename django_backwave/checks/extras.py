"""Checks the versions of the libraries that the settings use."""

from collections.abc import Iterator
from typing import Any

from django.core.checks import CheckMessage, Error

from django_backwave import conf
from django_backwave.base import extras


def check_extras(**_: Any) -> Iterator[CheckMessage]:
    """Report a library that is older than its extra requires (E020). E016 reports an old cryptography."""
    is_used_by_extra = {
        "celery": conf.has_celery(),
        "opentelemetry": extras.has_hook_of("opentelemetry"),
        "rabbitmq": conf.is_set("RABBITMQ") and conf.value("RABBITMQ") is not None,
        "sentry": extras.has_hook_of("sentry"),
    }
    for extra, is_used in is_used_by_extra.items():
        if is_used and (problem := extras.find_version_problem(extra)):
            message, remedy = problem
            yield Error(message, hint=remedy, id="django_backwave.E020")
