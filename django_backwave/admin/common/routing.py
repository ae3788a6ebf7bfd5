"""Makes a request work on another database, while users and their permissions stay where they are."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from django.contrib.auth.base_user import AbstractBaseUser
from django.contrib.sessions.base_session import AbstractBaseSession
from django.db import router
from django.db.models import Model

from django_backwave import conf, shards

#: The apps that say who may do what, and log what they did.
_ACCESS_APPS = {"admin", "auth", "contenttypes", "sessions", "sites"}

#: Within ``working_on``: what ``conf.chosen`` was before, which may be None.
_before: ContextVar[tuple[str | None] | None] = ContextVar("backwave_admin_before", default=None)


class _Router:
    """Has an opinion only within ``working_on``.

    A project's router may send every model to ``current_shard()``, where a user's key is somebody else's.
    Loading the user beforehand is not enough: a project's ModelAdmin may ask for the groups at any time.
    """

    def db_for_read(self, model: type[Model], **hints: Any) -> str | None:
        return self._route(router.db_for_read, model, hints)

    def db_for_write(self, model: type[Model], **hints: Any) -> str | None:
        return self._route(router.db_for_write, model, hints)

    def _route(self, ask: Any, model: type[Model], hints: dict[str, Any]) -> str | None:
        if _before.get() is None:
            return None
        if model._meta.app_label == "django_backwave":
            return conf.chosen.get() or None
        if (
            model._meta.app_label in _ACCESS_APPS
            or issubclass(model, AbstractBaseUser | AbstractBaseSession)
            or isinstance(hints.get("instance"), AbstractBaseUser)  # user.profile
        ):
            with outside():
                return str(ask(model, **hints))
        return None


_ROUTER = _Router()


@contextmanager
def working_on(alias: str) -> Iterator[None]:
    """Take an alias for the jobs' database within a block."""
    if _ROUTER not in router.routers:
        router.routers = [_ROUTER, *router.routers]
    token = _before.set(_before.get() or (conf.chosen.get(),))
    try:
        with shards.in_database(alias):
            yield
    finally:
        _before.reset(token)


@contextmanager
def outside() -> Iterator[None]:
    """Undo ``working_on`` within a block."""
    (alias,) = _before.get() or (conf.chosen.get(),)
    chosen, before = conf.chosen.set(alias), _before.set(None)
    try:
        yield
    finally:
        _before.reset(before)
        conf.chosen.reset(chosen)
