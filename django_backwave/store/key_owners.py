"""Gives rows of different models or shards keys of their own, although their primary keys are equal.

A key's text has only the primary key, as stored keys do. So the key's row remembers which model and database
its first job meant, the *owner*, and another one gets a longer key: ``bill:7`` and ``bill:7|shop.Company``.

A database that is no shard may be a replica, so its rows count as those of "default". Version 0.4 gave them
longer keys too. Such a *former* key is used for as long as it would prevent a job.
"""

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from hashlib import blake2b
from itertools import batched, combinations

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.models import Exists, OuterRef, Q

from django_backwave import conf
from django_backwave.core.bounds import KEY_LENGTH
from django_backwave.core.states import UNFINISHED
from django_backwave.core.work import NewJob
from django_backwave.models import Job, Key
from django_backwave.store.database.aliases import address_of, has_the_rows_of

#: Keys per statement.
BATCH = 400

#: A queue, a key, the owner that asks for the key, and the key's stored owner.
type Claim = tuple[str, str, str | None, str | None]


def told_apart(jobs: Sequence[NewJob], rows: Sequence[Key], at: datetime, using: str) -> list[NewJob] | None:
    """Return the jobs with longer keys where a locked key has another owner; None if that is nowhere."""
    owners = {(row.queue, row.key): row.owner for row in rows if row.owner}
    if not owners:
        return None
    intents = {place: job.intent for place, job in enumerate(jobs) if job.intent}
    claims = [
        (jobs[place].queue, each.key, each.owner, owners.get((jobs[place].queue, each.key)))
        for place, each in intents.items()
    ]
    moved, shared = list(jobs), set()
    for (place, intent), key in zip(intents.items(), keys_for(claims, at, using), strict=True):
        if key != intent.key:
            shared.add(Key.id_of(jobs[place].queue, intent.key))
            moved[place] = jobs[place]._replace(intent=intent._replace(key=key, owner=None))
    # Without the short key, the next enqueue would take that one, and miss the job that has the long one.
    for ids in batched(shared, BATCH):
        Key.objects.using(using).filter(pk__in=ids, forget_at__isnull=False).update(forget_at=None)
    return moved if shared else None


def keys_for(claims: Sequence[Claim], at: datetime, using: str) -> list[str]:
    """Return the key that each claim leads to."""
    usual = [_longer(key, differing(own, stored)) for _, key, own, stored in claims]
    former = [
        {Key.id_of(queue, each): each for each in _former_keys(key, own, stored)}
        for queue, key, own, stored in claims
    ]
    pairs = list(zip(former, usual, strict=True))
    unfinished = Job.objects.filter(queue=OuterRef("queue"), key=OuterRef("key"), state__in=UNFINISHED)
    in_force = Key.objects.using(using).filter(Q(forget_at=None) | Q(forget_at__gt=at) | Exists(unfinished))
    asked = {id for keys, key in pairs if {*keys.values()} - {key} for id in keys}
    found = {
        id for ids in batched(asked, BATCH) for id in in_force.filter(pk__in=ids).values_list("pk", flat=True)
    }
    return [next((keys[id] for id in keys if id in found), key) for keys, key in pairs]


def _former_keys(key: str, own: str | None, stored: str | None) -> Iterator[str]:
    """Yield the longer keys that 0.4 gave these rows: as they were read now, and then from another copy."""
    if own and stored and own != stored:
        others = (_other_parts(each, stored, address_of) for each in _spellings(own))
        yield from (_longer(key, ",".join(parts)) for parts in others if parts)


def _spellings(owner: str) -> Iterator[str]:
    yield owner
    for alias, given in connections.settings.items():
        if primary := given.get("TEST", {}).get("MIRROR"):
            for old, new in ((alias, primary), (primary, alias)):
                yield ",".join(
                    _in(each, new) if _alias_in(each) == old else each for each in owner.split(",")
                )


def possible_keys(key: str, owner: str | None) -> list[str]:
    """Return the keys that an enqueue for this owner may have got."""
    found = [key]
    for spelling in (*_spellings(owner), ",".join(map(_in_its_shard, owner.split(",")))) if owner else ():
        parts = [each for each in spelling.split(",") if each]
        others = (",".join(some) for count in range(len(parts)) for some in combinations(parts, count + 1))
        found += (_longer(key, other) for other in others)
    return list(dict.fromkeys(found))


def differing(own: str | None, stored: str | None) -> str:
    """Return those parts of an owner that are known to be other rows than those of the stored one."""
    if not own or not stored or own == stored:
        return ""
    return ",".join(map(_in_its_shard, _other_parts(own, stored, lambda alias: address_of(_shard_of(alias)))))


def _other_parts(own: str, stored: str, place_of: Callable[[str], str]) -> list[str]:
    if own.count(",") != stored.count(","):
        return []
    pairs = zip(own.split(","), stored.split(","), strict=True)
    return [mine for mine, theirs in pairs if mine and theirs and _is_other(mine, theirs, place_of)]


def _is_other(own: str, stored: str, place_of: Callable[[str], str]) -> bool:
    # A model or an alias that is gone was renamed, so it may well be the same.
    try:
        if apps.get_model(own.partition("@")[0]) is not apps.get_model(stored.partition("@")[0]):
            return True
    except LookupError:
        return False
    mine, theirs = _alias_in(own), _alias_in(stored)
    return {mine, theirs} <= connections.settings.keys() and place_of(mine) != place_of(theirs)


def _shard_of(alias: str) -> str:
    shards = conf.shards()
    if alias in shards or alias not in connections.settings:
        return alias
    return next((each for each in shards if has_the_rows_of(alias, each)), DEFAULT_DB_ALIAS)


def _alias_in(part: str) -> str:
    return part.partition("@")[2] or DEFAULT_DB_ALIAS


def _in(part: str, alias: str) -> str:
    """Return a part of an owner with another database."""
    label = part.partition("@")[0]
    return f"{label}@{alias}" if label and alias != DEFAULT_DB_ALIAS else label


def _in_its_shard(part: str) -> str:
    return _in(part, _shard_of(_alias_in(part)))


def _longer(key: str, owner: str) -> str:
    if not owner:
        return key
    text = f"{key}|{owner}"
    if len(text) <= KEY_LENGTH:
        return text
    digest = blake2b(text.encode(), digest_size=16).hexdigest()
    return f"{text[: KEY_LENGTH - len(digest) - 1]}|{digest}"
