"""Checks of a Celery project: what would fail, or silently go wrong, with ``backwave://``."""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib.util import find_spec
from typing import Any

from django.conf import settings
from django.core.checks import CheckMessage, Error
from django.urls import get_resolver

from django_backwave import conf
from django_backwave.client import discovery


def check_celery(**_: Any) -> list[CheckMessage]:
    """Report a setup that can't work as errors, and work that would silently go wrong as warnings."""
    if not conf.has_celery():
        return list(_check_incomplete_setup())
    if getattr(settings, "ROOT_URLCONF", None):
        with suppress(Exception):  # Django's own check reports a broken URL configuration
            get_resolver().url_patterns  # noqa: B018 - views may define tasks and receivers
    try:
        discovery.discover()
    except Exception:  # check_handlers reports a module that fails to import
        return []
    from django_backwave.checks import celery_app  # imported only now, because it imports Celery

    return list(celery_app.check_celery_app())


def _check_incomplete_setup() -> Iterator[CheckMessage]:
    is_named = conf.is_set("CELERY_APP") and conf.value("CELERY_APP")
    urls = [getattr(settings, name, None) for name in ("CELERY_BROKER_URL", "BROKER_URL")]
    if is_named and find_spec("celery") is None:
        hint = "Install the extra [celery], or Celery itself: pip install celery."
        yield _setup_error('BACKWAVE["CELERY_APP"] is set, but Celery is not installed.', hint)
    elif _has_backwave_url([*urls, os.environ.get("CELERY_BROKER_URL")]):
        hint = 'Set it to what follows "celery -A".'
        yield _setup_error('Celery\'s broker is backwave://, but BACKWAVE["CELERY_APP"] is not set.', hint)
    elif conf.is_set("CELERY_BEAT") and conf.value("CELERY_BEAT"):
        yield _setup_error(
            'BACKWAVE["CELERY_BEAT"] does nothing without "CELERY_APP".', "Set both, or neither."
        )


def _has_backwave_url(urls: Iterable[object]) -> bool:
    return any(str(url).startswith("backwave:") for url in urls)


def _setup_error(text: str, hint: str) -> Error:
    return Error(text, hint=hint, id="django_backwave.E011")
