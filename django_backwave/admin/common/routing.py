"""Routes an admin request's job queries to a chosen database, such as a shard.

Queries for users, sessions and permissions keep going to the database that they would use anyway.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from django.contrib.auth.base_user import AbstractBaseUser
from django.contrib.sessions.base_session import AbstractBaseSession
from django.db import router
from django.db.models import Model

from django_backwave import conf, shards

#: The apps for authentication, permissions and the admin log. ``using_database`` never reroutes their models.
_AUTH_APPS = {"admin", "auth", "contenttypes", "sessions", "sites"}

#: The database alias that was selected before ``using_database`` began, for ``original_routing`` to restore.
#: The alias may be None, so it is wrapped in a 1-tuple. A plain None means "not inside ``using_database``".
_previous_database_alias: ContextVar[tuple[str | None] | None] = ContextVar(
    "backwave_admin_before", default=None
)


class _AdminRouter:
    """Inside ``using_database``, routes jobs to the chosen database, and users to their original one.

    A project's router may send every model to ``current_shard()``. In another shard, the logged-in user's id
    could belong to a different user, with different permissions. Loading the user beforehand would not be
    enough, because a project's ModelAdmin may query the user's groups later.
    """

    def db_for_read(self, model: type[Model], **hints: Any) -> str | None:
        return self._route(router.db_for_read, model, hints)

    def db_for_write(self, model: type[Model], **hints: Any) -> str | None:
        return self._route(router.db_for_write, model, hints)

    def _route(self, choose_database: Any, model: type[Model], hints: dict[str, Any]) -> str | None:
        if _previous_database_alias.get() is None:
            return None
        if model._meta.app_label == "django_backwave":
            return conf.block_database.get() or None
        if (
            model._meta.app_label in _AUTH_APPS
            or issubclass(model, AbstractBaseUser | AbstractBaseSession)
            or isinstance(hints.get("instance"), AbstractBaseUser)  # a relation, such as user.profile
        ):
            with original_routing():
                return str(choose_database(model, **hints))
        return None


_ROUTER = _AdminRouter()


@contextmanager
def using_database(alias: str) -> Iterator[None]:
    """Use an alias as the jobs' database within a block."""
    if _ROUTER not in router.routers:
        router.routers = [_ROUTER, *router.routers]
    token = _previous_database_alias.set(_previous_database_alias.get() or (conf.block_database.get(),))
    try:
        with shards.in_database(alias):
            yield
    finally:
        _previous_database_alias.reset(token)


@contextmanager
def original_routing() -> Iterator[None]:
    """Suspend ``using_database`` within a block, which restores the request's original routing."""
    (alias,) = _previous_database_alias.get() or (conf.block_database.get(),)
    chosen, before = conf.block_database.set(alias), _previous_database_alias.set(None)
    try:
        yield
    finally:
        _previous_database_alias.reset(before)
        conf.block_database.reset(chosen)
