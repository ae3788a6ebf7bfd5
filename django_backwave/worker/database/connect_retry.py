"""Makes a connect wait and retry while the server has no free connection, as a connection pool would.

The handler therefore neither fails nor has to repeat its work. It gets either a connection that another slot
lends or a new one, whichever is available first.
"""

import math
from collections.abc import Callable
from contextlib import closing, suppress
from functools import cache, partial, wraps
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.utils import load_backend

from django_backwave import system
from django_backwave.store.database.errors import NoRoom, is_server_full, may_be_server_full, one_line_message
from django_backwave.worker import clock
from django_backwave.worker.database import (
    connect_timeout,
    connection_shortage,
    leaked_connections,
    reserved,
    slot_connections,
)
from django_backwave.worker.database.connect_timeout import ConnectWait
from django_backwave.worker.database.connection_shortage import Refusal
from django_backwave.worker.database.connections import is_usable
from django_backwave.worker.database.external_pooler import ConnectionOpener
from django_backwave.worker.database.sessions import is_worker_connection

#: After waiting this long for a connection, a slot asks that an idle one be closed, so that the full server
#: accepts a new one.
REQUEST_CLOSE_AFTER_SECONDS = 2.0

#: A handler's connect is retried only for these aliases. If a less important database is full, the connect
#: fails immediately, so that it can't block all slots.
retried_aliases = {DEFAULT_DB_ALIAS}

#: Set only in a runner: the function that reports a refused connect to the worker. Only the worker knows the
#: other slots, and can close one of their idle connections.
_forward_refusal: Callable[[Refusal], None] | None = None


@cache
def install() -> None:
    """Make this process's connects wait while their server is full.

    Django has no hook before a connect, so this wraps the method by which each backend opens a connection.
    """
    system.at_fork(after_in_child=_reset_after_fork)
    for engine in {settings["ENGINE"] for settings in connections.settings.values()}:
        backend = load_backend(engine).DatabaseWrapper
        if backend.vendor in ("postgresql", "mysql"):
            backend.get_new_connection = _with_connect_retry(backend, backend.get_new_connection)


def forward_refusals_to(forward: Callable[[Refusal], None] | None) -> None:
    """In a runner, set the function that reports refused connects to the worker."""
    global _forward_refusal
    _forward_refusal = forward


def handle_refused_connect(refusal: Refusal, waiter: slot_connections.ConnectionWaiter | None = None) -> None:
    """In the worker, log a refused connect. If the refused thread requests it, close an idle connection."""
    connection_shortage.log_first_refusal(refusal)
    if refusal.room_since is not None:
        slot_connections.request_idle_connection_close(refusal.room_since, waiter)


def _with_connect_retry(backend: type[Any], connect: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(connect)
    def get_new_connection(connection: Any, conn_params: dict[str, Any]) -> Any:
        # Connect without retries if Django's pool is used, which waits by itself. Do the same for a subclass
        # of the backend, whose method ``install`` has wrapped separately, so that the retries aren't nested.
        if connection.settings_dict["OPTIONS"].get("pool") or type(connection) is not backend:
            return connect(connection, conn_params)
        waits = is_worker_connection(connection) or connection.alias in retried_aliases
        slot_connections.record_connect_params(connection, conn_params if waits else None)
        leaked_connections.record_opening_thread(connection)
        with closing(ConnectionOpener(connection, partial(connect, connection, conn_params))) as opener:
            return _connect_with_retry(connection, conn_params, opener) if waits else opener.open(within=None)

    return get_new_connection


def _connect_with_retry(connection: Any, params: dict[str, Any], opener: ConnectionOpener) -> Any:
    """Return a raw connection, retrying while the server is full.

    Raises NoRoom if the wait times out, and Stopped if the job is asked to stop meanwhile.
    """
    alias, comes_first, began = connection.alias, is_worker_connection(connection), clock.monotonic()
    wait = connect_timeout.current.get() or ConnectWait(
        connect_timeout.BRIEF_SECONDS if comes_first else connect_timeout.LONG_SECONDS
    )
    if not wait.seconds:
        return _keep_connection_unless_reserved(opener.open(), alias)
    waiter = slot_connections.ConnectionWaiter(alias, params, began - wait.head_start)
    while True:
        if (raw := slot_connections.take_idle_connection(waiter)) is not None and _is_raw_connection_usable(
            raw, connection
        ):
            return raw
        is_last = _should_give_up(wait, connection, clock.monotonic() - began)
        may_try = is_last or comes_first or opener.is_waiting_at_pooler or _may_try_connect(alias)
        if (
            may_try
            and (raw := _try_connect(opener, waiter, is_last=is_last, comes_first=comes_first)) is not None
        ):
            return raw
        if (
            raw := slot_connections.wait_for_lent_connection(waiter)
        ) is not None and _is_raw_connection_usable(raw, connection):
            return raw
        wait.stop_if_requested()


def _try_connect(
    opener: ConnectionOpener, waiter: slot_connections.ConnectionWaiter, *, is_last: bool, comes_first: bool
) -> Any:
    """Return a new connection, or None if the server is full and this was not the last try."""
    try:
        return _keep_connection_unless_reserved(opener.open(), waiter.alias)
    except Exception as error:
        if not (is_server_full(error) or may_be_server_full(error)):
            raise
        if is_last:
            raise NoRoom(*error.args) from error
        _record_refused_connect(waiter, one_line_message(error), comes_first=comes_first)
    return None


def _should_give_up(wait: ConnectWait, connection: Any, waited: float) -> bool:
    """Whether a connect has waited long enough to fail.

    A slot that already holds another connection gives up sooner, because it may be waiting for itself.
    """
    return waited >= wait.seconds or (
        waited >= connect_timeout.LONG_SECONDS and slot_connections.slot_has_other_connection(connection)
    )


def _may_try_connect(alias: str) -> bool:
    return not reserved.current.is_confirmation_overdue() and connection_shortage.take_turn_to_connect(alias)


def _keep_connection_unless_reserved(raw: Any, alias: str) -> Any:
    """Return the new connection, unless the poller or the heartbeat may need the server's last free one.

    In that case, close the connection and raise NoRoom.
    """
    if (
        connection_shortage.was_refused_recently()
        and not reserved.current.is_poller_or_heartbeat()
        and not reserved.current.wait_for_confirmations()
    ):
        raw.close()
        raise NoRoom("too many connections: the worker keeps the last ones for its own threads")
    connection_shortage.record_connect(alias)
    return raw


def _record_refused_connect(
    waiter: slot_connections.ConnectionWaiter, error: str, *, comes_first: bool
) -> None:
    """Record a refused connect. After a long enough wait, request that an idle connection be closed.

    The worker's own threads (``comes_first``) request that immediately, because while they have no
    connection, leases expire and no slot gets a job.
    """
    connection_shortage.record_refusal(waiter.alias, comes_first=comes_first)
    since = -math.inf if comes_first else slot_connections.oldest_wait_started_at(waiter)
    refusal = Refusal(
        waiter.alias, error, since if clock.monotonic() - since >= REQUEST_CLOSE_AFTER_SECONDS else None
    )
    if _forward_refusal is None:
        handle_refused_connect(refusal, waiter)
    else:
        _forward_refusal(refusal)


def _is_raw_connection_usable(raw: Any, connection: Any) -> bool:
    """Test a raw connection taken over from another slot, which may have died while idle. Close it if so."""
    connection.connection = raw
    try:
        with suppress(Exception):
            if is_usable(connection):
                return True
    finally:
        connection.connection = None
    with suppress(Exception):
        raw.close()
    return False


def _reset_after_fork() -> None:
    forward_refusals_to(None)
    reserved.current = reserved.ConnectionConfirmations()
    for module in (slot_connections, leaked_connections, connection_shortage):
        module.reset_after_fork()
