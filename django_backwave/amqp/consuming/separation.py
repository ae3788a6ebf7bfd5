"""Decides which messages may share a transaction, so that each gives the result that it would give alone.

On PostgreSQL, two kinds of message are the last of their transaction:

- One that leaves a local setting changed, such as a tenant for row-level security. The setting is not
  restored for a next message, because the project's code may remember having set it in this transaction.
- One that writes to a table with a deferred trigger, which must see only that message's rows and settings.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connections

from django_backwave.amqp.current_link import logger
from django_backwave.store.database import batch_state
from django_backwave.store.database.on_commit import transaction_token
from django_backwave.worker.database.shared_transaction import (
    COMMIT_SETTING,
    CachedSchemaRead,
    SharedTransaction,
    read_schema,
)
from django_backwave.worker.database.statement_watcher import StatementWatcher, can_watch

#: If not even two messages could share a transaction, this many get their own before the next try.
LONE_MESSAGES = 20

#: The values of ``synchronous_commit``, from the least durable to the most.
_COMMIT_LEVELS = ("off", "local", "remote_write", "on", "remote_apply")

#: Gets the error of the last handler, if any, and returns whether another message may follow it.
type RoomCheck = Callable[[BaseException | None], bool]


class TransactionSize:
    """How many messages the next transaction takes.

    It takes fewer after an early end, because each postponed message costs a write and a delete.
    """

    def __init__(self, messages: int) -> None:
        self.messages, self._lone_messages_left = messages, 0

    def adapt(self, *, taken: int, postponed: int) -> None:
        """Learn from a transaction that has taken some messages, and may have postponed a part of them."""
        if postponed:
            self._lone_messages_left = LONE_MESSAGES if self.messages == 2 else 0
            self.messages = taken - postponed
        elif self._lone_messages_left:
            self._lone_messages_left -= 1
        else:
            self.messages = max(self.messages, 2 * taken)


class MessageSeparator:
    """Separates the messages in each transaction of one broker queue."""

    def __init__(self, queue: str, *, using: str) -> None:
        self._queue, self._using = queue, using
        self._watcher, self._schema = StatementWatcher(), CachedSchemaRead(read_schema)
        self._has_logged_settings = False

    @contextmanager
    def separating(self, messages: int) -> Iterator[RoomCheck]:
        """Wrap the handlers of up to ``messages`` messages, inside their transaction.

        Call the yielded function between two handlers. If it returns False, leave the block and commit.
        """
        connection = connections[self._using]
        if messages < 2 or connection.vendor != "postgresql":
            yield lambda _: True
        elif not can_watch(connection):
            yield lambda _: False
        else:
            transaction = SharedTransaction(connection, self._schema.get(connection))
            batch = _Batch(connection, transaction, self._log_settings_once)
            with self._watcher.watching(connection, transaction.notice_statement):
                yield batch.has_room_for_message
            batch.prepare_commit()

    def _log_settings_once(self, names: Collection[str]) -> None:
        if not self._has_logged_settings:
            self._has_logged_settings = True
            logger.info(
                "action=batch_ended queue=%s settings=%s: a message that leaves a local setting changed is "
                "the last of its batch",
                self._queue,
                ",".join(sorted(names)),
            )


class _Batch:
    """The messages of one PostgreSQL transaction."""

    def __init__(
        self, connection: Any, transaction: SharedTransaction, log_settings: Callable[[Collection[str]], None]
    ) -> None:
        self._connection, self._transaction, self._log_settings = connection, transaction, log_settings
        self._has_several_messages = self._has_ended_early = False
        self._note_start_of_message()

    def has_room_for_message(self, last_error: BaseException | None) -> bool:
        """Whether a next message would find the transaction as if it were the first."""
        if (
            self._may_have_rolled_back_settings(last_error)
            or self._has_changed_settings()
            or self._transaction.has_deferred_triggers_to_run() is not False
        ):
            self._has_ended_early = True
            return False
        self._has_several_messages = True
        self._note_start_of_message()
        return True

    def prepare_commit(self) -> None:
        """Keep the last message's settings from harming the earlier messages, or the postponed ones."""
        settings = dict(self._transaction.original_settings)
        usual_level = settings.pop(COMMIT_SETTING, None)
        # The consumer is about to delete the postponed messages' records, which another role may not do.
        wanted = settings if self._has_ended_early else {}
        shared_level = usual_level if self._has_several_messages else None
        if not (wanted or shared_level):
            return
        # Under the consumer's own role, the message's triggers could bypass row-level security.
        batch_state.run_deferred_triggers(self._connection)
        if shared_level:
            # The earlier messages share this COMMIT, so the last one must not make it less durable.
            chosen_level = batch_state.read_settings(self._connection, [COMMIT_SETTING])[COMMIT_SETTING]
            wanted[COMMIT_SETTING] = max(shared_level, chosen_level or shared_level, key=_COMMIT_LEVELS.index)
        batch_state.set_locally(self._connection, wanted)

    def _note_start_of_message(self) -> None:
        self._token_at_start = transaction_token(self._connection)
        self._setting_statements_at_start = self._transaction.setting_statement_count

    def _may_have_rolled_back_settings(self, last_error: BaseException | None) -> bool:
        """Whether a savepoint may have undone a setting that the project's code remembers having set."""
        if last_error is not None:
            return bool(self._transaction.original_settings)
        has_named_setting = self._transaction.setting_statement_count > self._setting_statements_at_start
        return has_named_setting and transaction_token(self._connection) is not self._token_at_start

    def _has_changed_settings(self) -> bool:
        if self._transaction.has_unknown_setting:
            self._log_settings(["unknown"])
            return True
        if changed := self._transaction.read_changed_settings():
            self._log_settings(changed)
        return bool(changed)
