"""``first_time()``: detects duplicate deliveries of a webhook, or of another broker's message."""

from uuid import UUID

from django.db import connections

from django_backwave.base import tenants
from django_backwave.base.reprs import short_repr
from django_backwave.client import placement
from django_backwave.client.name_checks import check_short_string
from django_backwave.client.options import check_database_alias
from django_backwave.core.bounds import NAME_LENGTH
from django_backwave.core.bridge import received_message_id
from django_backwave.core.real_numbers import to_plain_number
from django_backwave.exceptions import InvalidMessage, NotAtomic
from django_backwave.store.database.open_transactions import caller_has_transaction


def first_time(source: str, message_id: str | int | UUID, *, using: str | None = None) -> bool:
    """Remember a message in the open transaction, and return whether it is new (G17).

    The call waits while another open transaction has the same message. Raises NotAtomic outside a transaction
    on ``using``.

    Args:
        source: Who sent the message, such as "stripe". Each source has its own ids.
        message_id: The sender's id of the message: a string, a whole number or a UUID.
        using: The database alias of the transaction. Default: the jobs' database.

    Example:
        >>> from django.db import transaction
        >>> @transaction.atomic
        ... def on_payment(event_id, order_id):
        ...     if not first_time("stripe", event_id):
        ...         return "a copy"
        ...     send_receipt.enqueue(order_id)
        ...     return "new"
        >>> on_payment("evt_1", 7), on_payment("evt_1", 7)
        ('new', 'a copy')
    """
    from django_backwave.amqp.store import inbox  # this module may load before the models

    check_short_string(source, "The source in first_time()", NAME_LENGTH, 'For example: "stripe".')
    id = received_message_id(
        tenants.prefixed(source), id_as_text(message_id, "The message id in first_time()")
    )
    using = check_database_alias(using, "using of first_time()") or placement.database_for_write()
    if not caller_has_transaction(connections[using]):
        raise NotAtomic(
            f"first_time() needs a transaction on {using!r}, or a failure after it would lose the message. "
            f"Call it inside transaction.atomic(using={using!r}), together with the message's effect."
        )
    return bool(inbox.record_received({id: None}, using=using))


def id_as_text(value: object, what: str) -> str:
    """Return a message's id as a string. An empty id is refused: it would make all messages duplicates."""
    value = to_plain_number(value)
    if isinstance(value, str | int | UUID) and not isinstance(value, bool) and str(value).strip():
        return str(value)
    raise InvalidMessage(f"{what} must be a string, a whole number or a UUID, got {short_repr(value)}.")
