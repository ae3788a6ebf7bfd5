"""Messages to and from RabbitMQ (G16, G17). docs/rabbitmq.md is the manual.

- Out: ``publishing.py`` checks a message with ``outgoing_validation.py`` and writes a job. ``sending.py`` is that job,
  and ``sequences.py`` the one for messages in order. ``add_on.py`` gives a worker one of the ``current_link.py``.
- In: ``receivers.py`` has ``@on_message``, and ``consuming/`` is the process that calls those handlers.
  ``incoming.py`` is their message, ``handler_validation.py`` checks them, and ``duplicates.py`` logs what is left out.
- ``first_time.py`` recognises copies from other sources, and ``content.py`` reads charsets and compression.
- ``store/`` has the writes, ``reads.py`` serves monitoring, and ``broker_settings.py`` reads the setting.
- Only ``rabbit/`` imports pika, and only workers, consumers and the doctor load that.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_backwave.amqp.incoming import Message
    from django_backwave.amqp.publishing import apublish, publish, publish_many
    from django_backwave.amqp.receivers import on_message

__all__ = ["Message", "apublish", "on_message", "publish", "publish_many"]


def __getattr__(name: str) -> Any:
    """Load a name on first use. These need the models, and ``first_time.py`` must load without them."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    home = {"Message": "incoming", "on_message": "receivers"}.get(name, "publishing")
    value = globals()[name] = getattr(import_module(f"{__name__}.{home}"), name)
    return value


def __dir__() -> list[str]:
    """List the public names too, loaded or not."""
    return sorted({*__all__, *globals()})
