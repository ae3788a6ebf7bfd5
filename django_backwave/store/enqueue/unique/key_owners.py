"""Gives rows of different models or databases keys of their own, although their primary keys are equal.

A key's text has only the primary key, as stored keys do. So the key's row remembers which model and database
its first job meant, the *owner*, and another one gets a longer key: ``bill:7`` and ``bill:7|shop.Company``.

That happens in two passes. The first tells models and shards apart. A database that is no shard may be a
replica, so its rows count as those of "default" there. Version 0.4 gave them longer keys too. Such a *former*
key is used for as long as it would prevent a job.

The second pass tells apart the rows that routers write to different databases. It starts from the key of the
first, which is all that version 0.5 knows, so both versions find each other's keys. A stored owner has the
model's name in lower case, as in ``shop.order@acme``, if the routers wrote the row to that database. Earlier
versions read this as the same model, whereas they would misread any added mark.
"""

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from hashlib import blake2b
from itertools import batched, combinations, zip_longest
from uuid import UUID

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.models import Exists, OuterRef, Q

from django_backwave import conf, mistakes
from django_backwave.core.bounds import KEY_LENGTH
from django_backwave.core.keys import Intent, WriteAliases
from django_backwave.core.states import UNFINISHED
from django_backwave.core.work import NewJob
from django_backwave.models import Job, Key
from django_backwave.store.database.aliases import address_of, has_the_rows_of

#: Keys per statement.
BATCH = 400

#: A queue, a key, the owner that asks for the key, and the key's stored owner.
type Claim = tuple[str, str, str | None, str | None]


def told_apart(jobs: Sequence[NewJob], rows: Sequence[Key], at: datetime, using: str) -> list[NewJob] | None:
    """Return the jobs with longer keys where a locked key is another model's or shard's, or else None."""
    owners = {(row.queue, row.key): row.owner for row in rows if row.owner}
    if not owners:
        return None
    intents = {place: job.intent for place, job in enumerate(jobs) if job.intent}
    claims = [
        (jobs[place].queue, each.key, each.owner, owners.get((jobs[place].queue, each.key)))
        for place, each in intents.items()
    ]
    return _with_keys(jobs, dict(zip(intents, keys_for(claims, at, using), strict=True)), using)


def routed_apart(jobs: Sequence[NewJob], rows: Sequence[Key], using: str) -> list[NewJob] | None:
    """Return the jobs with longer keys where a locked key is another routed database's, or else None."""
    by_text = {(row.queue, row.key): row for row in rows}
    keys = {
        place: routed_key(by_text[job.queue, intent.key], intent.owner, intent.write_aliases)
        for place, job in enumerate(jobs)
        if (intent := job.intent) and intent.write_aliases
    }
    return _with_keys(jobs, keys, using)


def _with_keys(jobs: Sequence[NewJob], keys: dict[int, str], using: str) -> list[NewJob] | None:
    """Give the jobs at these places their keys; return None if that changes none."""
    moved, shared = list(jobs), set()
    for place, key in keys.items():
        if (intent := jobs[place].intent) and key != intent.key:
            shared.add(Key.id_of(jobs[place].queue, intent.key))
            moved[place] = jobs[place]._replace(intent=intent._replace(key=key))
    # Without the short key, the next enqueue would take that one, and miss the job that has the long one.
    for ids in batched(shared, BATCH):
        Key.objects.using(using).filter(pk__in=ids, forget_at__isnull=False).update(forget_at=None)
    return moved if shared else None


def keys_for(claims: Sequence[Claim], at: datetime, using: str) -> list[str]:
    """Return the key that each claim leads to in the first pass."""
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


def possible_keys(key: str, owner: str | None, write_aliases: WriteAliases = ()) -> list[str]:
    """Return the keys that an enqueue for this owner may have got."""
    found = [key]
    for spelling in (*_spellings(owner), ",".join(map(_in_its_shard, owner.split(",")))) if owner else ():
        found += _with_any_of(key, [each for each in spelling.split(",") if each])
    routed = [
        _in(part, write_alias)
        for part, write_alias in _with_write_aliases(owner, write_aliases)
        if part and write_alias
    ]
    found += [longer for each in found for longer in _with_any_of(each, routed)]
    return list(dict.fromkeys(found))


def _with_any_of(key: str, parts: Sequence[str]) -> list[str]:
    """Return the longer key for each selection of an owner's parts."""
    selections = (some for count in range(len(parts)) for some in combinations(parts, count + 1))
    return [_longer(key, ",".join(some)) for some in selections]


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


# Databases that routers choose.


def routed_key(row: Key, owner: str | None, write_aliases: WriteAliases) -> str:
    """Return the key that an owner gets in the second pass, if the first has led to this row."""
    others = [
        _in(mine, write_alias)
        for mine, write_alias, theirs in _in_other_databases(row.owner, owner, write_aliases)
        if write_alias and _is_marked(theirs)
    ]
    return _longer(row.key, ",".join(others))


def owner_to_store(intent: Intent, stored: str | None = None) -> str | None:
    """Return a key's owner after a new generation. The first one stays, but may gain or lose its mark.

    It loses the mark if the generation may be for another database's row. Otherwise a repeat for that row
    would get a longer key, and so a second job.
    """
    marked = ",".join(
        _marked(part, write_alias)
        for part, write_alias in _with_write_aliases(intent.owner, intent.write_aliases)
    )
    if not stored:
        return marked or None
    if intent.write_aliases and stored.lower() == marked.lower():
        return marked
    doubtful = {theirs for _, _, theirs in _in_other_databases(stored, intent.owner, intent.write_aliases)}
    return ",".join(_unmarked(part) if part in doubtful else part for part in stored.split(","))


def log_doubtful_drop(job: NewJob, row: Key, found: UUID) -> None:
    """Log an enqueue that has led to the existing job ``found``, if that may be for another row."""
    if job.intent is None:
        return
    for mine, _, theirs in _in_other_databases(row.owner, job.intent.owner, job.intent.write_aliases):
        text = (
            f"An enqueue of {job.name} for a row in the database {_alias_in(mine)!r} was dropped or has "
            f"replaced the job {found}, because its key was made for a row in {_alias_in(theirs)!r}. If one "
            'database is a replica of the other, declare that with "TEST": {"MIRROR": ...} in DATABASES. If '
            "their rows differ, enqueue where a router writes each row to its own database, or put the alias "
            "into the key."
        )
        mistakes.log("shared_key", job.name, text)


def _in_other_databases(
    stored: str | None, owner: str | None, write_aliases: WriteAliases
) -> Iterator[tuple[str, str | None, str]]:
    """Yield each part, its write alias and the key's part, unless a router or MIRROR makes them one row."""
    if not owner or not stored or owner == stored or owner.count(",") != stored.count(","):
        return
    for (mine, write_alias), theirs in zip(
        _with_write_aliases(owner, write_aliases), stored.split(","), strict=True
    ):
        here, there = {_alias_in(mine)}, _alias_in(theirs)
        if write_alias:
            here.add(write_alias)
        # An alias that is gone was renamed, so it may well be the same.
        is_known = mine and theirs and {*here, there} <= connections.settings.keys()
        if is_known and _primary_address(there) not in map(_primary_address, here):
            yield mine, write_alias, theirs


def _is_marked(part: str) -> bool:
    """Whether the routers wrote a stored part's row to its database. Otherwise that may be a replica."""
    return _unmarked(part) != part


def _marked(part: str, write_alias: str | None) -> str:
    """Return a part with the mark that the routers write its row to that database: a lower-case model."""
    if not (part and write_alias):
        return part
    app_label, _, model_name = part.partition("@")[0].partition(".")
    return _in(f"{app_label}.{model_name.lower()}", write_alias)


def _unmarked(part: str) -> str:
    """Return a part with the model's name spelled as its class."""
    try:
        return _in(apps.get_model(part.partition("@")[0])._meta.label, _alias_in(part))
    except LookupError:  # the model was renamed, so its mark is never read
        return part


def _with_write_aliases(owner: str | None, write_aliases: WriteAliases) -> list[tuple[str, str | None]]:
    return [
        (part or "", write_alias)
        for part, write_alias in zip_longest((owner or "").split(","), write_aliases)
    ]


def _primary_address(alias: str) -> str:
    return address_of(connections[alias].settings_dict["TEST"].get("MIRROR") or alias)


# The texts of owners and keys.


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
