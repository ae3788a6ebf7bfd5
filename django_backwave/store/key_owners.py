"""Gives rows of different models or databases keys of their own, although their primary keys are equal.

A key's text has only the primary key, as stored keys do. So the key's row remembers which model and database
its first job meant, the *owner*, and another one gets a longer key: ``bill:7`` and ``bill:7|shop.Company``.
"""

from collections.abc import Sequence
from hashlib import blake2b
from itertools import batched, combinations

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, connections

from django_backwave.core.bounds import KEY_LENGTH
from django_backwave.core.work import NewJob
from django_backwave.models import Key
from django_backwave.store.database.aliases import address_of

#: Keys per statement.
BATCH = 400


def told_apart(jobs: Sequence[NewJob], rows: Sequence[Key], using: str) -> list[NewJob] | None:
    """Return the jobs with longer keys where a locked key has another owner; None if that is nowhere."""
    owners = {(row.queue, row.key): row.owner for row in rows if row.owner}
    if not owners:
        return None
    moved, shared = list(jobs), set()
    for place, job in enumerate(jobs):
        if job.intent and (other := differing(job.intent.owner, owners.get((job.queue, job.intent.key)))):
            shared.add(Key.id_of(job.queue, job.intent.key))
            longer = job.intent._replace(key=_longer(job.intent.key, other), owner=None)
            moved[place] = job._replace(intent=longer)
    # Without the short key, the next enqueue would take that one, and miss the job that has the long one.
    for ids in batched(shared, BATCH):
        Key.objects.using(using).filter(pk__in=ids, forget_at__isnull=False).update(forget_at=None)
    return moved if shared else None


def possible_keys(key: str, owner: str | None) -> list[str]:
    """Return the keys that an enqueue for this owner may have got."""
    parts = [each for each in (owner or "").split(",") if each]
    others = (",".join(some) for count in range(len(parts)) for some in combinations(parts, count + 1))
    return [key, *(_longer(key, other) for other in others)]


def differing(own: str | None, stored: str | None) -> str:
    """Return those parts of an owner that are known to be other rows than those of the stored one."""
    if not own or not stored or own == stored or own.count(",") != stored.count(","):
        return ""
    pairs = zip(own.split(","), stored.split(","), strict=True)
    return ",".join(mine for mine, theirs in pairs if mine and theirs and _is_other(mine, theirs))


def _is_other(own: str, stored: str) -> bool:
    (label, _, alias), (its_label, _, its_alias) = own.partition("@"), stored.partition("@")
    try:
        return apps.get_model(label) is not apps.get_model(its_label) or _address(alias) != _address(
            its_alias
        )
    except LookupError:  # it was renamed, so it may well be the same
        return False


def _address(alias: str) -> str:
    if (alias := alias or DEFAULT_DB_ALIAS) not in connections.settings:
        raise LookupError(alias)
    return address_of(alias)


def _longer(key: str, owner: str) -> str:
    text = f"{key}|{owner}"
    if len(text) <= KEY_LENGTH:
        return text
    digest = blake2b(text.encode(), digest_size=16).hexdigest()
    return f"{text[: KEY_LENGTH - len(digest) - 1]}|{digest}"
