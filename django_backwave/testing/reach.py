"""Warns of a job that runs in a test only because the test has imported its module."""

import inspect
import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import cache

from django.apps import apps
from django.conf import settings

from django_backwave import mistakes
from django_backwave.checks import handlers, sources
from django_backwave.client import discovery, registry
from django_backwave.client.jobs import adopt
from django_backwave.compat import AnyTask

#: Code that imports by computed names may reach any module of its package.
_COMPUTED = re.compile(r"\b(import_module|__import__|autodiscover\w*|import_string)\(")


def check(ran: Iterable[AnyTask]) -> None:
    """Warn of each task whose module no worker imports, unless it is one of the tests' own."""
    if "django_backwave.W001" in settings.SILENCED_SYSTEM_CHECKS:
        return
    for name in dict.fromkeys(adopt(task).job_name for task in ran):
        if (task := registry.resolve(name)) is None or task.is_celery:
            continue
        module = task.func.__module__ or "__main__"
        if not sources.is_test(module) and _is_missed(module, *discovery.module_names()):
            mistakes.warn(
                "not_imported",
                name,
                f"{name} has run in this test, but discovery does not import its module {module!r}, so "
                f"workers may not know it. {handlers.how_to_reach(module)}",
            )


@cache
def _is_missed(module: str, *found: str) -> bool:
    package = module.partition(".")[0]
    if module in found or package in ("django_backwave", "__main__") or not _source(module):
        return False
    configs = [type(config).__module__ for config in apps.get_app_configs()]
    if any(_COMPUTED.search(_source(each)) for each in (*found, *configs) if each.split(".")[0] == package):
        return False
    return bool(handlers.unreached({module}, handlers.imported_first(found), calling=configs))


def _source(module: str) -> str:
    with suppress(KeyError, OSError, TypeError):
        return inspect.getsource(sys.modules[module])
    return ""
