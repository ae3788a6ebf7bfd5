"""Operators' changes to limits. Each joins the caller's transaction, and is recorded."""

from typing import Any

from django_backwave.core.bounds import ACTOR_LENGTH
from django_backwave.core.limits import Numbers
from django_backwave.models import Action, Limit
from django_backwave.store.database import clock, notify
from django_backwave.store.database.locking import waiting, writing
from django_backwave.store.database.upsert import upsert


def set_numbers(key: str, numbers: Numbers, *, keep: bool, actor: str, using: str) -> bool:
    """Set the numbers of a limit or a lane. One that is None is kept, or else goes back to the code's."""
    given = {name: value for name, value in numbers._asdict().items() if value is not None}
    values = {f"set_{name}": given.get(name) for name in (given if keep else Numbers._fields)}
    detail = ", ".join(f"{name}={value:.16g}" for name, value in given.items())
    by = {"set_by": actor[:ACTOR_LENGTH] if given else ""}
    return _change(key, "set_limit" if given else "reset_limit", values, by, detail, actor, using)


def reopen(key: str, *, actor: str, using: str) -> bool:
    """End the closing of a limit or a lane."""
    at = clock.read(using)
    if not Limit.objects.using(using).filter(pk=key, closed_until__gt=at).exists():
        return False
    return _change(key, "open_limit", {"closed_until": at}, {}, "", actor, using)


def _change(
    key: str, verb: str, values: dict[str, Any], along: dict[str, Any], detail: str, actor: str, using: str
) -> bool:
    with writing(using):
        at, rows = clock.read(using), Limit.objects.using(using).filter(pk=key)
        if "/" in key and detail:
            upsert(Limit, [Limit(key, spent_at=at)], ["each"], using=using)  # a lane may have no row yet
        if waiting(rows, using=using).values(*values).first() in (None, values):
            return False
        rows.update(**values, **along)
        Action.objects.using(using).create(
            at=at, actor=actor[:ACTOR_LENGTH], verb=verb, name=key, result="changed", detail=detail
        )
        notify.wake({notify.ANYWHERE}, using=using)
    return True
