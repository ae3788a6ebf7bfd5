"""Notifications on PostgreSQL: an enqueue wakes idle workers, and the end of a job wakes its waits.

Each is sent when its transaction commits, and not at all after a rollback (G1). It only saves time:
workers and waiters poll anyway, so one that is left out, lost or late costs a wait, never a job. But while
the server's queue of notifications is full, a transaction that sends one cannot commit.
"""

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from django.core.exceptions import SynchronousOnlyOperation
from django.db import DatabaseError, InterfaceError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Func

from django_backwave import conf
from django_backwave.models.fields import InstantField
from django_backwave.store.database import clock
from django_backwave.store.database.locking import is_postgres

#: The channel for workers. The payload is a queue's name.
CHANNEL = "django_backwave"

#: The channel for waits. The payload is a job's id.
ENDED = "django_backwave_ended"

#: The payload that names no queue: there is something due somewhere.
ANYWHERE = ""

#: One process may notify a queue ``BURST`` times in a row, and then once every ``SPACING`` seconds.
SPACING, BURST = 0.025, 10

#: Queues whose notifications are counted at most.
MOST_QUEUES = 1000

#: Seconds for which a worker sends no notification after it has found the server's queue full.
PAUSE = 60.0

_paused_until = -math.inf


class Throttle:
    """Says which notifications to leave out, because each takes a lock on the whole database at its commit.

    One that is counted may come late or never, because its transaction goes on or rolls back. So a burst goes
    through first, and one is left out only where many others were sent just before.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        """``now`` returns a monotonic time in seconds."""
        self._now = now
        self._used_until: dict[tuple[str, str], float] = {}

    def permits(self, using: str, payload: str) -> bool:
        """Return whether one more may be sent now, and count it.

        From several threads it may permit one more.
        """
        now, key = self._now(), (using, payload)
        used_until = max(now, self._used_until.get(key, now))
        if used_until - now > SPACING * (BURST - 0.5):
            return False
        if len(self._used_until) >= MOST_QUEUES:
            self._used_until.clear()  # which permits a few more than it should
        self._used_until[key] = used_until + SPACING
        return True


_throttle = Throttle(clock.monotonic)


class NotifyingInstant(Func):
    """Takes a payload and an instant. Evaluates to the instant and sends NOTIFY, which saves a round trip."""

    arity = 2
    output_field = InstantField()

    def as_sql(self, compiler: Any, *_: Any, **__: Any) -> Any:
        """Take the instant from a sub-select, which runs once."""
        (payload, of_payload), (at, of_at) = map(compiler.compile, self.get_source_expressions())
        return f"(SELECT {at}::timestamptz FROM PG_NOTIFY(%s, {payload}))", [*of_at, CHANNEL, *of_payload]


def permitted(payload: str, *, using: str) -> bool:
    """Whether to send a notification now. If so, the throttle counts it as sent."""
    if not is_postgres(using) or clock.is_virtual():
        return False
    return enabled() and _throttle.permits(using, payload)


def wake(payloads: Iterable[str], *, using: str) -> None:
    """Send a notification for each of these queues, in the caller's transaction, unless it is throttled."""
    permits = [payload for payload in payloads if permitted(payload, using=using)]
    if permits:
        with connections[using].cursor() as cursor:
            cursor.execute("SELECT pg_notify(%s, name) FROM unnest(%s::text[]) AS name", [CHANNEL, permits])


def enabled() -> bool:
    """Whether this process sends notifications now; if not, no statement of ours asks for one."""
    return bool(conf.value("NOTIFY")) and clock.monotonic() >= _paused_until


def pause(using: str) -> None:
    """Send no notification for a while, because the server's queue is full; try to free that."""
    global _paused_until
    _paused_until = clock.monotonic() + PAUSE
    with suppress(DatabaseError, InterfaceError, SynchronousOnlyOperation):
        queue_usage(using)


def queue_usage(using: str) -> float:
    """Return the share of the server's queue that is in use.

    The question also frees what all listeners have read. On PostgreSQL 18 a full queue stays full without it.
    """
    with connections[using].cursor() as cursor:
        cursor.execute("SELECT pg_notification_queue_usage()")
        return float(cursor.fetchone()[0])


class Subscription:
    """Listens on the connection that this thread has to an alias, which is to be used for nothing else."""

    def __init__(
        self, using: str, *, channel: str = CHANNEL, connection: BaseDatabaseWrapper | None = None
    ) -> None:
        """Connect, if need be, and listen. Raises whatever the connection does.

        ``connection``: this one, instead of the thread's own.
        """
        where: Any = connections[using] if connection is None else connection
        with where.cursor() as cursor:
            cursor.execute(f"LISTEN {channel}")
        self._raw = where.connection.pgconn
        self.asked = False  # for a sign of life that has not come yet

    def fileno(self) -> int:
        """Return the descriptor of the socket, which is readable when there may be something to hear."""
        return int(self._raw.socket)

    def heard(self) -> set[str]:
        """Return the payloads that have come in. Never waits; raises if the connection is lost."""
        self._raw.consume_input()
        while self.asked and not self._raw.is_busy():
            self.asked = self._raw.get_result() is not None  # what it is does not matter
        payloads = set()
        while (notification := self._raw.notifies()) is not None:
            payloads.add(notification.extra.decode())
        return payloads

    def ask(self) -> None:
        """Ask the server for a sign of life, without waiting for it: it may be out of reach."""
        self._raw.send_query(b"SELECT 1")
        self.asked = True


def alias_to_listen(using: str) -> str | None:
    """Return the alias over which to listen for news of another; None if there is none, or none wanted."""
    setting = conf.value("NOTIFY")
    if not setting or not is_postgres(using):
        return None
    # One alias leads to one database, and other shards have news of their own.
    is_other = using in conf.shards() and using != conf.usual_database()
    return setting if isinstance(setting, str) and not is_other else using


def cannot_listen(using: str) -> str | None:
    """Return why this process cannot listen on an alias, None if it can."""
    if not is_postgres(using):
        return "it is not PostgreSQL"
    from django.db.backends.postgresql.psycopg_any import is_psycopg3  # which needs a driver

    return None if is_psycopg3 else "listening needs psycopg 3, and this is psycopg2"
