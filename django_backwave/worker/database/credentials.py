"""Lets the worker's own connections follow a user or password that is rotated in ``settings.DATABASES``.

Handlers' connections read those settings at each connect, but a worker connection has a copy of them.
"""

from functools import partial
from typing import Any

from django.db import connections

#: The key in a worker connection's ``settings_dict`` for the result of ``read_from_settings``.
CONFIGURED_LOGIN_KEY = "BACKWAVE_CONFIGURED_LOGIN"

_LOGIN_KEYS = ("USER", "PASSWORD")
_ADDRESS_KEYS = ("HOST", "PORT", "NAME")


def read_from_settings(alias: str) -> dict[str, Any]:
    """Return the login that the project's settings have for an alias now, with the alias and its address."""
    settings = connections.settings.get(alias, {})
    login = {key: settings[key] for key in _LOGIN_KEYS if key in settings}
    return login | {"alias": alias, "address": [settings.get(key) for key in _ADDRESS_KEYS]}


def refresh_at_each_connect(connection: Any) -> None:
    """Make a worker connection log in with the current settings. Other connections are left as they are."""
    if CONFIGURED_LOGIN_KEY in connection.settings_dict:
        connection.connect = partial(_connect_with_current_login, connection)


def _connect_with_current_login(connection: Any) -> None:
    if CONFIGURED_LOGIN_KEY in connection.settings_dict:
        _copy_changed_login(connection.settings_dict)
    type(connection).connect(connection)


def _copy_changed_login(own: dict[str, Any]) -> None:
    before = own[CONFIGURED_LOGIN_KEY]
    now = read_from_settings(before["alias"])
    if now["address"] != before["address"]:
        return  # the login is for another database, to which this connection doesn't follow
    own[CONFIGURED_LOGIN_KEY] = now
    for key in _LOGIN_KEYS:
        # Test the identity first, so that a lazy value isn't evaluated. If the connection's value is not the
        # one from the settings, the engine has supplied it, for example as a token.
        if key in now and now[key] is not before.get(key) and own.get(key) == before.get(key):
            own[key] = now[key]
