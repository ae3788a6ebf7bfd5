"""Messages to and from RabbitMQ; docs/rabbitmq.md is the manual.

Only ``rabbit/`` imports pika, and only workers, consumers and the doctor load that.
"""

from django_backwave.amqp.incoming import Message
from django_backwave.amqp.publishing import apublish, publish, publish_many
from django_backwave.amqp.receivers import on_message

__all__ = ["Message", "apublish", "on_message", "publish", "publish_many"]
