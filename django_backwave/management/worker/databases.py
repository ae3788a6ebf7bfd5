"""Refuses or warns of a worker whose ``--database`` and ``--shard`` don't fit the project.

``using`` is the alias of the worker's own connections, and ``handlers_using`` that of its handlers.
"""

from collections.abc import Sequence
from typing import Any

from django.core.management.base import CommandError

from django_backwave import conf
from django_backwave.conf import jobs_database
from django_backwave.core import bridge
from django_backwave.core.text.user_input import without_comma_lists
from django_backwave.logs import get_logger
from django_backwave.worker.database.sessions import get_pooler_info

logger = get_logger("worker")


def refuse_wrong_database(using: str, handlers_using: str, options: dict[str, Any]) -> None:
    """Raise CommandError if handlers or schedules would use another database than the worker serves."""
    if handlers_using != jobs_database() and not options["shards"] and using in conf.shards():
        raise CommandError(
            f"With --database {using}, handlers would get another shard's rows. Write --shard {using}."
        )
    if handlers_using != jobs_database() and options["shards"]:
        raise CommandError(
            f"--database {using} does not lead to the shard {jobs_database()!r}. Leave it out, or name a "
            "second alias of that shard, such as one that bypasses a pooler."
        )
    if options["schedules"] and jobs_database() not in (using, handlers_using):
        raise CommandError(
            f"Schedules enqueue their jobs in {jobs_database()!r}, which --database {using} does not "
            "lead to. Leave out --schedules or --database."
        )


def warn_of_other_database(using: str, handlers_using: str, served: Sequence[str]) -> None:
    """Warn if the handlers of the ``served`` queues would enqueue in another database."""
    is_bridge = served and set(without_comma_lists(served)) <= set(bridge.QUEUES)
    if jobs_database() not in (using, handlers_using) and not is_bridge:
        logger.warning(
            "action=other_database database=%s enqueued_to=%s: these are two databases. Handlers read, "
            "write and enqueue in the second one unless they name the first, and atomic jobs that write "
            "there fail. For a shard, use --shard",
            using,
            jobs_database(),
        )


def warn_of_pooler(using: str) -> None:
    """Warn if the worker's own connections go through a pooler."""
    if get_pooler_info(using).pooled:
        logger.warning(
            "action=pooler_found database=%s: it refuses or ignores startup parameters, so the worker's "
            "statements have no timeouts. Give the worker an alias that bypasses the pooler: "
            "--database ALIAS",
            using,
        )


def warn_of_other_shards() -> None:
    """Warn that a worker without ``--shard`` serves only one of several shards."""
    if conf.shards() and conf.all_job_databases()[1:]:
        logger.warning(
            "action=one_shard database=%s: this worker runs no jobs of the other shards. Write --shard all, "
            "or --shard %s if other workers serve them",
            jobs_database(),
            jobs_database(),
        )
