"""Sets Celery up for ``backwave_worker``, in the order in which the command needs it.

This module doesn't import Celery in a project without ``CELERY_APP``.
"""

import logging
from importlib import import_module
from types import ModuleType
from typing import Any

from django.core.management.base import CommandError

from django_backwave import conf
from django_backwave.features.runners import pool
from django_backwave.features.runners.runner import LaunchConfig
from django_backwave.logs import get_logger
from django_backwave.management.worker import flags

logger = get_logger("worker")


def load_module(name: str = "command") -> ModuleType | None:
    """Import a module of ``contrib/celery``. Return None if the project doesn't use Celery."""
    return import_module(f"django_backwave.contrib.celery.{name}") if conf.has_celery() else None


def apply_settings(options: dict[str, Any]) -> None:
    """Complete the command's options from Celery's flags and settings."""
    if celery := load_module():
        celery.configure(options, slots=flags.parse_concurrency)


def verify_private_api() -> None:
    """Try the private parts of Celery that this package uses. Call this before the system checks do."""
    if self_test := load_module("self_test"):
        self_test.run()


def check_app(options: dict[str, Any]) -> None:
    """Report the Celery app's errors even if checks are skipped, because they can keep tasks from arriving.

    After ``--skip-checks`` they are logged, and otherwise raised as CommandError. Unlike the system checks,
    this doesn't import the project's URLs. If those have run, only a broker that is turned off is left.
    """
    from django_backwave.checks import celery_app  # imported late, because it imports Celery

    has_run_checks = not options["skip_checks"]
    if has_run_checks and not celery_app.is_broker_turned_off():
        return
    messages = celery_app.check_celery_app(for_worker=True)
    errors = [each for each in messages if each.is_serious() and not each.is_silenced()]
    if errors and (has_run_checks or options["skips_by_variable"]):
        raise CommandError("\n".join(map(str, errors)))
    for each in errors:
        logger.error("action=check_failed id=%s: %s %s", each.id, each.msg, each.hint)


def set_up_for_tasks(options: dict[str, Any], *, owns_process: bool) -> list[logging.Handler]:
    """Prepare a process that runs tasks, and return the log handlers that Celery has installed.

    Celery replaces the root logger's handlers, which is allowed only in a process dedicated to tasks.
    """
    lifecycle = load_module("lifecycle")
    return lifecycle.set_up_worker(options, owns_process=owns_process) if lifecycle else []


def warn_at_start(options: dict[str, Any]) -> None:
    """Log the warnings about Celery's flags and settings."""
    if celery := load_module():
        celery.warn_at_start(options)


def build_runner_pool(
    launch: LaunchConfig | None, lifetime: pool.RunnerRecycleLimits, *, autoscale: bool
) -> pool.RunnerPool:
    """Return a pool of runners, which follows Celery's settings if the project has them."""
    if (celery := load_module()) is None:
        return pool.RunnerPool(launch, lifetime)
    lifetime = celery.runner_lifetime(lifetime, autoscale=autoscale)
    runners = pool.RunnerPool(launch, lifetime, celery_forks=bool(celery.uses_fork()))
    if launch is not None:
        celery.prepare_for_runners()
    return runners


def uses_solo_pool() -> bool:
    """Whether tasks must run in the main thread, as in Celery's pool ``solo``."""
    celery = load_module()
    return bool(celery and celery.project.uses_solo_pool())
