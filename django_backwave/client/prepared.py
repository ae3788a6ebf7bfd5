"""Prepared enqueues, whose fixed id makes them safe to repeat."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any
from uuid import UUID

from asgiref.sync import sync_to_async

from django_backwave import conf
from django_backwave.base.ids import made_at
from django_backwave.base.timestamps import for_users
from django_backwave.client.backend_lookup import by_alias
from django_backwave.client.payload import shown
from django_backwave.client.receipts import in_thread
from django_backwave.core.jsontext import decode_json, encode_json
from django_backwave.core.keys import Intent
from django_backwave.core.operation import DEADLINE, REMEMBERED, Resolution
from django_backwave.core.policy import duration
from django_backwave.core.work import NewJob, from_json, to_json
from django_backwave.exceptions import InvalidJob

if TYPE_CHECKING:
    from django_backwave.client.results import JobResult
    from django_backwave.store.enqueue.prepared import Command

#: Of the text that ``dumps`` writes.
VERSION = 1

#: Seconds for which ``resolve`` waits, unless it is told otherwise.
RESOLVE_TIMEOUT = 10.0

#: The longest that it can be told to wait, in seconds.
LONGEST_TIMEOUT = 3600.0


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class PreparedEnqueue:
    """An enqueue that makes one job, however often and wherever it is repeated.

    It can be pickled, and is text by ``dumps()``; that is not signed, so keep it where only your own code
    writes. ``until``: the deadline, in UTC. ``plain``: it stands for an enqueue that was not prepared, whose
    outcome is unknown. ``database``: where that enqueue wrote, if not in the jobs' database. ``of_block``:
    the COMMIT of its ``atomic()`` block was lost.
    """

    job: NewJob
    backend: str
    until: datetime
    plain: bool = False
    database: str | None = None
    of_block: bool = field(default=False, compare=False)

    def __repr__(self) -> str:
        return f"<PreparedEnqueue {self.id} {self.job_name}>"

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the text."""
        return PreparedEnqueue.loads, (self.dumps(),)

    @property
    def id(self) -> str:
        """The operation's id, and the id of the job that it makes."""
        return str(self.job.id)

    @property
    def job_name(self) -> str:
        """The stored name of the handler."""
        return self.job.name

    @property
    def deadline(self) -> datetime:
        """Until when it can be enqueued, by the database's clock."""
        return for_users(self.until)

    def enqueue(self) -> JobResult:
        """Enqueue it in the caller's transaction, unless that was done; return the result either way.

        The result is of the same job, ``generation`` and ``created`` as at the first time. Raises
        OperationExpired after the deadline if nothing is recorded, and whenever it was resolved as not
        applied; OperationMismatch if its id was used for other work; and whatever an enqueue raises.
        """
        return by_alias(self.backend).enqueue_prepared(self)

    async def aenqueue(self) -> JobResult:
        """The async version of ``enqueue``."""
        return await in_thread(self.enqueue)

    def resolve(self, *, timeout: float | timedelta = RESOLVE_TIMEOUT) -> Resolution:
        """Return whether it was applied. If it was not, it never will be from now on.

        ``timeout``: for how long it waits, seconds or a timedelta, where an insert of it is still open in
        somebody's transaction; then the answer is "unknown". Raises CannotResolve inside a transaction, and
        database errors, which leave everything as unknown as it was.
        """
        return by_alias(self.backend).resolve(self, _seconds(timeout))

    async def aresolve(self, *, timeout: float | timedelta = RESOLVE_TIMEOUT) -> Resolution:
        """The async version of ``resolve``."""
        return await sync_to_async(self.resolve)(timeout=timeout)

    def dumps(self) -> str:
        """Return it as JSON text."""
        rest = {"backend": self.backend, "deadline": self.until.isoformat(), "plain": self.plain}
        rest |= {"database": self.database} if self.database else {}
        rest |= {"of_block": True} if self.of_block else {}
        rest |= _intent_extras(self.job.intent) if self.job.intent else {}
        return encode_json(
            {"version": VERSION, "id": self.id, "digest": self.digest, **rest, "job": to_json(self.job)}
        )

    @classmethod
    def loads(cls, text: str) -> PreparedEnqueue:
        """Return what ``dumps`` has made text of. Raises InvalidJob for any other text."""
        try:
            document = decode_json(text)
            version, digest = document["version"], document["digest"]
            job = from_json(UUID(document["id"]), document["job"])
            prepared = cls(
                job=job._replace(intent=job.intent and _with_extras(job.intent, document)),
                backend=str(document["backend"]),
                until=datetime.fromisoformat(document["deadline"]),
                plain=bool(document["plain"]),
                database=document.get("database"),
                of_block=bool(document.get("of_block")),
            )
            whole = (version, digest) == (VERSION, prepared.digest)
        except (AttributeError, LookupError, TypeError, RecursionError, ValueError) as error:
            raise InvalidJob(
                f"{shown(text)} is not a prepared enqueue. Pass the string that dumps() returned."
            ) from error
        if not whole:
            raise InvalidJob(
                f"{prepared!r} of version {shown(version)} was changed after dumps(), or is not of version "
                f"{VERSION}. Prepare another one."
            )
        return prepared

    @property
    def digest(self) -> str:
        """A fingerprint of all that decides what is enqueued."""
        return hashlib.sha256(encode_json(to_json(self.job)).encode()).hexdigest()

    def command(self) -> Command:
        """Return it as the store takes it."""
        from django_backwave.store.enqueue.prepared import Command

        known_until = self.until + timedelta(seconds=REMEMBERED)
        if self.plain and (kept := _kept()) is not None:
            known_until = min(known_until, made_at(self.job.id) + timedelta(seconds=kept))
        return Command(self.job, self.digest, self.until, known_until, self.plain)


def of_plain(job: NewJob, backend: str, database: str | None = None) -> PreparedEnqueue:
    """Return a plain enqueue, whose outcome is unknown, as if it had been prepared.

    A lost connection cannot be asked for the time: its deadline counts from when this host made the id. Until
    then its job must still be there, if there is one.
    """
    seconds = min(DEADLINE, DEADLINE if (kept := _kept()) is None else kept)
    until = made_at(job.id) + timedelta(seconds=seconds)
    return PreparedEnqueue(job=job, backend=backend, until=until, plain=True, database=database)


def _intent_extras(intent: Intent) -> dict[str, Any]:
    """Return the fields that stand beside the job and outside its digest, so that older releases load it."""
    extras = {
        "owner": intent.owner,
        "write_aliases": intent.write_aliases,
        "drops_expiry": intent.drops_expiry,
    }
    return {name: value for name, value in extras.items() if value}


def _with_extras(intent: Intent, document: dict[str, Any]) -> Intent:
    """Return an intent with the fields that ``_intent_extras`` has written into a document."""
    return intent._replace(
        owner=document.get("owner"),
        write_aliases=tuple(document.get("write_aliases", ())),
        drops_expiry=bool(document.get("drops_expiry")),
    )


def _kept() -> float | None:
    """Return for how many seconds a job is kept at least, after its end; None: forever."""
    ages = (conf.seconds_or_none("KEEP_DONE"), conf.seconds_or_none("KEEP_DEAD"))
    return min((age for age in ages if age is not None), default=None)


def _seconds(timeout: Any) -> float:
    seconds = duration(timeout)
    if seconds is None or seconds > LONGEST_TIMEOUT:
        raise ValueError(
            f"timeout must be from 0 to {LONGEST_TIMEOUT:,.0f} seconds or a timedelta, got {shown(timeout)}."
        )
    return seconds
