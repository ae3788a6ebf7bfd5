"""Reads ``BACKWAVE["RABBITMQ"]``. Error messages never quote a value, because it may hold the password."""

from dataclasses import dataclass, field
from ssl import SSLContext
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from django_backwave import conf

_EXAMPLE = '{"HOST": "rabbit.example", "USER": "shop", "PASSWORD": "…", "VHOST": "/", "TLS": True}'

_STRING_DEFAULTS = {"HOST": "localhost", "USER": "guest", "PASSWORD": "guest", "VHOST": "/"}
_KEYS = (*_STRING_DEFAULTS, "PORT", "TLS")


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


def configured_broker() -> Broker | None:
    """Parse ``BACKWAVE["RABBITMQ"]``, and return None if it is not set. Raises ImproperlyConfigured."""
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
    texts = {key: _parse_string(key, given.get(key)) for key in _STRING_DEFAULTS}
    host, tls = texts["HOST"].strip(), _parse_tls(given.get("TLS"))
    if any(mark in host for mark in "/@, ") or host.count(":") == 1:
        raise _invalid_setting_error("HOST", "one host name or address, without a scheme, a user or a port")
    return Broker(
        host=host.strip("[]"),
        port=_parse_port(given.get("PORT") or (5671 if tls else 5672)),
        user=texts["USER"],
        password=texts["PASSWORD"],
        vhost=texts["VHOST"],
        tls=tls,
    )


def _parse_string(key: str, value: Any) -> str:
    if not isinstance(value, str | None):
        raise _invalid_setting_error(key, "a string")
    return value if value and value.strip() else _STRING_DEFAULTS[key]


def _parse_port(value: Any) -> int:
    text = str(value).strip()
    if not (text.isascii() and text.isdecimal() and 0 < int(text) < 2**16):
        raise _invalid_setting_error("PORT", "a number from 1 to 65535")
    return int(text)


def _parse_tls(value: Any) -> bool | SSLContext:
    flag = conf.parse_env_string(value, False) if isinstance(value, str) and value else value or False
    if not isinstance(flag, bool | SSLContext):
        raise _invalid_setting_error("TLS", "True, False or an ssl.SSLContext")
    return flag


def _invalid_setting_error(key: str, rule: str) -> ImproperlyConfigured:
    return ImproperlyConfigured(f"BACKWAVE['RABBITMQ'][{key!r}] must be {rule}. For example: {_EXAMPLE}")
