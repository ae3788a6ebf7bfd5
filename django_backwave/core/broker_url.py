"""Turns a hosted broker's URL into ``BACKWAVE["RABBITMQ"]``. Settings import it, so it needs no Django."""

from typing import Any
from urllib.parse import unquote, urlsplit

_PORTS = {"amqp": 5672, "amqps": 5671}


def rabbitmq_from_url(url: str) -> dict[str, Any]:
    """Return the setting ``BACKWAVE["RABBITMQ"]`` for a broker's URL.

    Raises ValueError. The message repeats no part of the URL, because any part may belong to the password.

    Args:
        url: ``amqps://user:password@host:port/vhost``, or ``amqp://`` without TLS. No options after a "?".

    Example:
        >>> rabbitmq_from_url("amqps://shop:secret@rabbit.example/eu")
        {'HOST': 'rabbit.example', 'PORT': 5671, 'TLS': True,
         'USER': 'shop', 'PASSWORD': 'secret', 'VHOST': 'eu'}
    """
    try:
        parts = urlsplit(url.strip())
        port, host = parts.port or _PORTS[parts.scheme], parts.hostname
    except AttributeError, KeyError, ValueError:
        raise _invalid_url_error("is not of this form") from None
    if not host or parts.scheme not in _PORTS or "@" in parts.path or parts.fragment:
        raise _invalid_url_error("is not of this form")
    if parts.query:
        raise _invalid_url_error("has options after a '?', which would be ignored. Remove them")
    named = {"USER": parts.username, "PASSWORD": parts.password, "VHOST": parts.path[1:] or None}
    texts = {key: unquote(text) for key, text in named.items() if text is not None}
    return {"HOST": host, "PORT": port, "TLS": parts.scheme == "amqps", **texts}


def _invalid_url_error(what: str) -> ValueError:
    return ValueError(
        f"The URL for RabbitMQ {what}: write amqps://user:password@host:port/vhost, with %2F for a '/', %23 "
        "for a '#' and %3F for a '?' inside a part."
    )
