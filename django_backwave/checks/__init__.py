"""System checks of settings, handlers and databases.

Each check has an id, a hint, a line in this file, and an entry in docs/problems.md.
A check's module is imported when the check first runs, so web processes never import it.
"""

from collections.abc import Callable
from importlib import import_module
from typing import Any

from django.core.checks import CheckMessage, Tags, register


def _register_lazy_check(
    name: str, module: str, *tags: str, deploy: bool = False
) -> Callable[..., list[CheckMessage]]:
    def check(*args: Any, **options: Any) -> list[CheckMessage]:
        return list(getattr(import_module(f"{__name__}.{module}"), name)(*args, **options))

    check.__name__ = check.__qualname__ = name
    register(check, *tags, deploy=deploy)
    return check


check_alerts = _register_lazy_check("check_alerts", "alerts")
check_celery = _register_lazy_check("check_celery", "celery")
check_charsets = _register_lazy_check("check_charsets", "databases", Tags.database)
check_databases = _register_lazy_check("check_databases", "databases")
check_deployment = _register_lazy_check("check_deployment", "deployment", deploy=True)
check_handlers = _register_lazy_check("check_handlers", "handlers")
check_options = _register_lazy_check("check_options", "settings")
check_query_caches = _register_lazy_check("check_query_caches", "query_caches")
check_rabbitmq = _register_lazy_check("check_rabbitmq", "rabbitmq")
check_settings = _register_lazy_check("check_settings", "settings")
check_tenants = _register_lazy_check("check_tenants", "tenants")
