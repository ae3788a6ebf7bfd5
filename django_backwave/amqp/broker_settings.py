"""Reads ``BACKWAVE["RABBITMQ"]``. Error messages never quote a value, because it may hold the password."""

from dataclasses import dataclass, field
from ssl import SSLContext
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from django_backwave import conf

_EXAMPLE = '{"HOST": "rabbit.example", "USER": "shop", "PASSWORD": "…", "VHOST": "/", "TLS": True}'

_TEXTS = {"HOST": "localhost", "USER": "guest", "PASSWORD": "guest", "VHOST": "/"}
_KEYS = (*_TEXTS, "PORT", "TLS")


@dataclass(frozen=True, slots=True, kw_only=True)
class Broker:
    """Where RabbitMQ is, and how to log in."""

    host: str
    port: int
    user: str
    password: str = field(repr=False)
    vhost: str
    tls: bool | SSLContext

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


def configured() -> Broker | None:
    """Return the broker of the settings, if they have one. Raises ImproperlyConfigured."""
    given = conf.value("RABBITMQ")
    if given is None:
        return None
    if not isinstance(given, dict):
        raise ImproperlyConfigured(
            f"BACKWAVE['RABBITMQ'] must be a dict or None, got a {type(given).__name__}. Django's error "
            f"reports would show the password in a URL. Write {_EXAMPLE}, or for a URL: "
            "django_backwave.rabbitmq_from_url(url)"
        )
    for key in given.keys() - _KEYS:
        raise ImproperlyConfigured(
            f"BACKWAVE['RABBITMQ'] has the unknown key {key!r}. The keys are: {', '.join(_KEYS)}."
        )
    texts = {key: _text(key, given.get(key)) for key in _TEXTS}
    host, tls = texts["HOST"].strip(), _tls(given.get("TLS"))
    if any(mark in host for mark in "/@, ") or host.count(":") == 1:
        raise _wrong("HOST", "one host name or address, without a scheme, a user or a port")
    return Broker(
        host=host.strip("[]"),
        port=_port(given.get("PORT") or (5671 if tls else 5672)),
        user=texts["USER"],
        password=texts["PASSWORD"],
        vhost=texts["VHOST"],
        tls=tls,
    )


def _text(key: str, value: Any) -> str:
    if not isinstance(value, str | None):
        raise _wrong(key, "a string")
    return value if value and value.strip() else _TEXTS[key]


def _port(value: Any) -> int:
    text = str(value).strip()
    if not (text.isascii() and text.isdecimal() and 0 < int(text) < 2**16):
        raise _wrong("PORT", "a number from 1 to 65535")
    return int(text)


def _tls(value: Any) -> bool | SSLContext:
    flag = conf.from_text(value, False) if isinstance(value, str) and value else value or False
    if not isinstance(flag, bool | SSLContext):
        raise _wrong("TLS", "True, False or an ssl.SSLContext")
    return flag


def _wrong(key: str, rule: str) -> ImproperlyConfigured:
    return ImproperlyConfigured(f"BACKWAVE['RABBITMQ'][{key!r}] must be {rule}. For example: {_EXAMPLE}")
