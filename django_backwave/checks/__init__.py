"""System checks of settings, handlers and databases.

Each check has an id, a hint, and an entry in docs/problems.md.
A check's module is imported when the check first runs, so web processes never import it.
"""

from collections.abc import Callable
from importlib import import_module
from typing import Any

from django.core.checks import CheckMessage, Tags, register


def _registered(
    name: str, module: str, *tags: str, deploy: bool = False
) -> Callable[..., list[CheckMessage]]:
    def check(*args: Any, **options: Any) -> list[CheckMessage]:
        return list(getattr(import_module(f"{__name__}.{module}"), name)(*args, **options))

    check.__name__ = check.__qualname__ = name
    register(check, *tags, deploy=deploy)
    return check


check_alerts = _registered("check_alerts", "alerts")
check_celery = _registered("check_celery", "celery")
check_databases = _registered("check_databases", "databases")
check_deployment = _registered("check_deployment", "deployment", deploy=True)
check_handlers = _registered("check_handlers", "handlers")
check_options = _registered("check_options", "settings")
check_query_caches = _registered("check_query_caches", "query_caches")
check_rabbitmq = _registered("check_rabbitmq", "rabbitmq")
check_row_locks = _registered("check_row_locks", "databases", Tags.database)
check_settings = _registered("check_settings", "settings")
