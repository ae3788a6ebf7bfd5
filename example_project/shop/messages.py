"""The handlers of the shop's broker queues. The settings load them only where a broker is given.

Both increment a counter, so a message that was applied twice would be visible.
"""

from django.db.models import F

from django_backwave.amqp import Message, on_message
from shop.models import Order


@on_message("shop.warehouse")
def reserve(message: Message) -> None:
    """Simulate the warehouse, which would normally be a separate service."""
    Order.objects.filter(pk=message.body["order"]).update(reserved=F("reserved") + message.body["quantity"])


@on_message("shop.payments", message_id=lambda message: message.body["transfer"])
def book(message: Message) -> None:
    """Book a transfer once (G17). The bank's copies have different ids, but the same transfer number."""
    order = Order.objects.filter(pk=message.body["order"])
    order.update(transferred=F("transferred") + message.body["cents"])
