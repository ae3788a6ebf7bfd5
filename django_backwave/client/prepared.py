"""Prepared enqueues, whose fixed id makes them safe to repeat."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any
from uuid import UUID

from asgiref.sync import sync_to_async

from django_backwave import conf
from django_backwave.base.ids import timestamp_of_id
from django_backwave.base.reprs import short_repr
from django_backwave.base.timestamps import to_project_datetime
from django_backwave.client.backend_lookup import backend_by_alias
from django_backwave.client.receipts import enqueue_in_thread
from django_backwave.core.keys import Intent
from django_backwave.core.operation import DEFAULT_DEADLINE_SECONDS, REMEMBER_SECONDS, Resolution
from django_backwave.core.policy import seconds_in_range
from django_backwave.core.text.jsontext import decode_json, encode_json
from django_backwave.core.work import NewJob, from_json, to_json
from django_backwave.exceptions import InvalidJob

if TYPE_CHECKING:
    from django_backwave.client.results import JobResult
    from django_backwave.store.enqueue.records import EnqueueCommand

#: The format version of the JSON that ``dumps`` writes.
VERSION = 1

#: How many seconds ``resolve`` waits by default.
RESOLVE_TIMEOUT = 10.0

#: The largest ``timeout`` that ``resolve`` accepts.
MAX_TIMEOUT_SECONDS = 3600.0


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class PreparedEnqueue:
    """An enqueue that creates exactly one job, however often and wherever it is repeated.

    It can be pickled, or serialised with ``dumps()``. That string is not signed, so store it where only your
    own code can write.
    """

    job: NewJob
    backend: str
    #: The deadline, in UTC.
    until: datetime
    #: Whether this represents an ordinary, unprepared enqueue whose outcome is unknown.
    plain: bool = False
    #: The database that the enqueue writes to, if it is not the usual jobs' database.
    database: str | None = None
    #: Whether the connection was lost during the COMMIT of the enclosing ``atomic()`` block.
    of_block: bool = field(default=False, compare=False)

    def __repr__(self) -> str:
        return f"<PreparedEnqueue {self.id} {self.job_name}>"

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the JSON from ``dumps()``."""
        return PreparedEnqueue.loads, (self.dumps(),)

    @property
    def id(self) -> str:
        """The id of this prepared enqueue, which is also the id of the job that it creates."""
        return str(self.job.id)

    @property
    def job_name(self) -> str:
        """The stored name of the handler."""
        return self.job.name

    @property
    def deadline(self) -> datetime:
        """The time until which ``enqueue()`` can still create the job, by the database's clock."""
        return to_project_datetime(self.until)

    def enqueue(self) -> JobResult:
        """Enqueue the job in the caller's transaction, unless that was already done, and return its result.

        A repetition returns the same job, ``generation`` and ``created`` as the first call. Raises
        OperationExpired if the deadline passed without an enqueue, or if ``resolve()`` found it not applied.
        Raises OperationMismatch if its id was used for a different job, and the errors of a normal enqueue.
        """
        return backend_by_alias(self.backend).enqueue_prepared(self)

    async def aenqueue(self) -> JobResult:
        """The async version of ``enqueue``."""
        return await enqueue_in_thread(self.enqueue)

    def resolve(self, *, timeout: float | timedelta = RESOLVE_TIMEOUT) -> Resolution:
        """Return whether the enqueue was applied. If it was not, this call ensures that it never will be.

        After a database error, the outcome is still unknown.

        Args:
            timeout: How long to wait, as seconds or a timedelta, if another transaction has inserted the job
                but not yet committed. After that the answer is "unknown".

        Raises:
            CannotResolve: A transaction is open.
        """
        return backend_by_alias(self.backend).resolve(self, _timeout_seconds(timeout))

    async def aresolve(self, *, timeout: float | timedelta = RESOLVE_TIMEOUT) -> Resolution:
        """The async version of ``resolve``."""
        return await sync_to_async(self.resolve)(timeout=timeout)

    def dumps(self) -> str:
        """Serialise the prepared enqueue as JSON, for ``loads``."""
        rest = {"backend": self.backend, "deadline": self.until.isoformat(), "plain": self.plain}
        rest |= {"database": self.database} if self.database else {}
        rest |= {"of_block": True} if self.of_block else {}
        rest |= _key_options_outside_digest(self.job.intent) if self.job.intent else {}
        return encode_json(
            {"version": VERSION, "id": self.id, "digest": self.digest, **rest, "job": to_json(self.job)}
        )

    @classmethod
    def loads(cls, text: str) -> PreparedEnqueue:
        """Deserialise the output of ``dumps``. Raises InvalidJob for any other string."""
        try:
            document = decode_json(text)
            version, digest = document["version"], document["digest"]
            job = from_json(UUID(document["id"]), document["job"])
            prepared = cls(
                job=job._replace(intent=job.intent and _restore_key_options(job.intent, document)),
                backend=str(document["backend"]),
                until=datetime.fromisoformat(document["deadline"]),
                plain=bool(document["plain"]),
                database=document.get("database"),
                of_block=bool(document.get("of_block")),
            )
            is_intact = (version, digest) == (VERSION, prepared.digest)
        except (AttributeError, LookupError, TypeError, RecursionError, ValueError) as error:
            raise InvalidJob(
                f"{short_repr(text)} is not a prepared enqueue. Pass the string that dumps() returned."
            ) from error
        if not is_intact:
            raise InvalidJob(
                f"{prepared!r} of version {short_repr(version)} was changed after dumps(), "
                f"or is not of version {VERSION}. Prepare another one."
            )
        return prepared

    @property
    def digest(self) -> str:
        """A SHA-256 hash of the job's fields, which detects a change to what is enqueued."""
        return hashlib.sha256(encode_json(to_json(self.job)).encode()).hexdigest()

    def command(self) -> EnqueueCommand:
        """Convert the prepared enqueue to the ``EnqueueCommand`` that the store executes."""
        from django_backwave.store.enqueue.records import EnqueueCommand

        known_until = self.until + timedelta(seconds=REMEMBER_SECONDS)
        if self.plain and (kept := _min_retention_seconds()) is not None:
            known_until = min(known_until, timestamp_of_id(self.job.id) + timedelta(seconds=kept))
        return EnqueueCommand(self.job, self.digest, self.until, known_until, self.plain)


def to_prepared_enqueue(job: NewJob, backend: str, database: str | None = None) -> PreparedEnqueue:
    """Build a ``PreparedEnqueue`` for an ordinary enqueue, so that it can be resolved or safely repeated.

    This is needed when the connection was lost, so the database's clock can't be read. The deadline therefore
    counts from the timestamp in the job's id. It is no later than the time at which a committed job could be
    pruned, because after that a repetition would create a duplicate.
    """
    seconds = min(
        DEFAULT_DEADLINE_SECONDS,
        DEFAULT_DEADLINE_SECONDS if (kept := _min_retention_seconds()) is None else kept,
    )
    until = timestamp_of_id(job.id) + timedelta(seconds=seconds)
    return PreparedEnqueue(job=job, backend=backend, until=until, plain=True, database=database)


def _key_options_outside_digest(intent: Intent) -> dict[str, Any]:
    """Return the unique key's options that ``dumps`` stores beside the job, and not inside it.

    Inside the job, they would change its digest. The strings that applications have stored would then no
    longer load.
    """
    extras = {
        "owner": intent.owner,
        "write_aliases": intent.write_aliases,
        "drops_expiry": intent.drops_expiry,
    }
    return {name: value for name, value in extras.items() if value}


def _restore_key_options(intent: Intent, document: dict[str, Any]) -> Intent:
    """Return ``intent`` with the options that ``_key_options_outside_digest`` wrote into the document."""
    return intent._replace(
        owner=document.get("owner"),
        write_aliases=tuple(document.get("write_aliases", ())),
        drops_expiry=bool(document.get("drops_expiry")),
    )


def _min_retention_seconds() -> float | None:
    """Return the shortest time for which a finished job is kept, or None if jobs are kept forever."""
    ages = (conf.seconds_or_none("KEEP_DONE"), conf.seconds_or_none("KEEP_DEAD"))
    return min((age for age in ages if age is not None), default=None)


def _timeout_seconds(timeout: Any) -> float:
    seconds = seconds_in_range(timeout)
    if seconds is None or seconds > MAX_TIMEOUT_SECONDS:
        raise ValueError(
            f"timeout must be from 0 to {MAX_TIMEOUT_SECONDS:,.0f} seconds or a timedelta, "
            f"got {short_repr(timeout)}."
        )
    return seconds
