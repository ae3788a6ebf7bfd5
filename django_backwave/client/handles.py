"""Signed references to one job, for use in another process or later."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, fields, replace
from datetime import timedelta
from itertools import chain, repeat
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.core.signing import BadSignature, Signer

from django_backwave.base.reprs import short_repr
from django_backwave.client import placement
from django_backwave.client.backend_lookup import backend_for
from django_backwave.client.discovery import task_for_name
from django_backwave.client.keys import check_schema_accepted_by_name
from django_backwave.conf import jobs_database
from django_backwave.exceptions import InvalidHandle, SchemaMismatch

if TYPE_CHECKING:
    from django_backwave.client.results import JobResult

#: The format version of a serialised handle.
VERSION = 1

#: Separates these signatures from all others that the project makes with the same SECRET_KEY.
SALT = "django_backwave.handle"

_FIELD_TYPES: dict[str, Any] = {
    "queue": str,
    "key": str | None,
    "generation": int | None,
    "name": str,
    "schema": str | None,
    "database": str | None,
}


def restore_pickled_state(self: Any, state: list[Any]) -> None:
    """Unpickle a result or a handle. Trailing fields that a stored pickle lacks are set to None."""
    for each, value in zip(fields(self), chain(state, repeat(None)), strict=False):
        object.__setattr__(self, each.name, value)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class JobHandle:
    """A serialisable reference to one job, with which any process can read or wait for the job's result.

    It refers to the job by id, so a later job with the same unique key has a different handle.

    Get a handle from ``result.handle``. Two handles of the same job are equal.

    Attributes:
        id: The job's id, as a string.
        name: The job name at the time of the enqueue.
        queue: The queue at the time of the enqueue.
        key: The job's unique key, or None.
        generation: Its number among the jobs with that key, or None.
        schema: The version of its arguments, or None.
        database: The job's shard, and None in a project without shards.
        version: The number of the handle's format.
    """

    id: str
    queue: str = field(compare=False)
    key: str | None = field(default=None, compare=False)
    generation: int | None = field(default=None, compare=False)
    name: str = field(compare=False)
    schema: str | None = field(default=None, compare=False)
    version: int = field(default=VERSION, compare=False)
    database: str | None = field(default=None, compare=False)

    __setstate__ = restore_pickled_state

    def __repr__(self) -> str:
        return f"<JobHandle {self}>"

    def __str__(self) -> str:
        generation = "" if self.generation is None else f", generation {self.generation}"
        return f"{self.id} {self.name}{generation}"

    def dumps(self) -> str:
        """Serialise the handle for ``loads``, as signed JSON that is URL-safe but not encrypted."""
        values = asdict(self)
        if self.database is None:
            del values["database"]
        return Signer(salt=SALT).sign_object(values)

    @classmethod
    def loads(cls, text: str) -> JobHandle:
        """Return the handle that ``dumps`` serialised, in this or another process of the project.

        Raises InvalidHandle if the string was changed, truncated or signed with another SECRET_KEY, or if
        this release does not know its version.
        """
        if not isinstance(text, str):
            raise InvalidHandle(
                f"A handle is read from the string that dumps() returned, got {short_repr(text)}."
            )
        try:
            values = Signer(salt=SALT).unsign_object(text)
        except BadSignature:
            raise InvalidHandle(
                "This handle's signature is invalid: the string was changed or cut off, or SECRET_KEY has "
                "changed (SECRET_KEY_FALLBACKS keeps old handles readable)."
            ) from None
        return cls(**_validate_fields(values))

    def _database_alias(self) -> str:
        """Return the alias of the job's database, or of the jobs' database if no shard has the job."""
        return placement.find_job_database(UUID(self.id), self.database) or jobs_database()

    def _follow_outbox_delivery(self) -> JobHandle:
        """Return the handle of the job that does the work, which is usually this handle.

        For an enqueue through an outbox, the unique key is checked only at the delivery. If the key then
        already had a job, the handle of that existing job is returned.
        """
        if self.key is None or self.generation is not None:
            return self
        from django_backwave.store.reads.outbox import resulting_job_id

        return replace(self, id=str(resulting_job_id(UUID(self.id), using=self._database_alias())))

    def get_result(self) -> JobResult:
        """Return the job's current result.

        Raises TaskResultDoesNotExist if the job has been pruned, and SchemaMismatch if an enqueue with
        ``on_conflict="replace"`` has given it another schema than the handle's, or if this process defines
        the job and does not accept its schema.
        """
        job_id = placement.id_with_database(self._follow_outbox_delivery().id, self.database)
        result = backend_for(task_for_name(self.name), self.queue).get_result(job_id)
        if result.schema != self.schema:
            raise SchemaMismatch(
                f"Job {self} now has the schema {short_repr(result.schema)}, but this handle has "
                f"{short_repr(self.schema)}: the job was replaced. "
                "Use the handle of the enqueue that did it.",
                result.schema,
                (self.schema,),
            )
        check_schema_accepted_by_name(self.name, self.id, result.schema)
        return result

    def wait(self, timeout: float | timedelta | None = None) -> Any:
        """Wait until this job has succeeded, and return its output. Later jobs with its key are ignored.

        The wait continues across retries.

        Args:
            timeout: Seconds or a timedelta. None waits forever.

        Raises:
            CannotWait: A transaction is open.
            JobFailed: The job is dead-lettered or quarantined.
            JobCancelled: The job was cancelled, or has expired.
            JobPruned: The job was deleted or rolled back.
            SchemaMismatch: The job's schema is not accepted, as in ``get_result``.
            WaitTimeout: The job is still unfinished after ``timeout``.
            Stopped: The calling handler's own job was cancelled, or has timed out.
        """
        from django_backwave.client import waits

        return waits.wait(self, timeout)

    async def await_(self, timeout: float | timedelta | None = None) -> Any:
        """The async version of ``wait``, which may be cancelled at any time."""
        from django_backwave.client import waits

        return await waits.await_(self, timeout)


def _validate_fields(values: Any) -> dict[str, Any]:
    """Validate a deserialised handle, which another release may have written, and return its fields."""
    version = values.get("version") if isinstance(values, dict) else None
    if version != VERSION:
        raise InvalidHandle(
            f"This handle is of version {short_repr(version)}, and this release reads version {VERSION}: "
            "it was written by another release of django-backwave. Read it with that one, or a newer one."
        )
    found = {name: values.get(name) for name in ("id", *_FIELD_TYPES)}
    if not all(
        isinstance(found[name], kind) for name, kind in _FIELD_TYPES.items()
    ) or not _is_canonical_uuid(found["id"]):
        raise InvalidHandle(
            "This handle has a valid signature, but doesn't describe a job. Use only a string that "
            "dumps() returned."
        )
    return found


def _is_canonical_uuid(value: Any) -> bool:
    try:
        return bool(str(UUID(value)) == value)
    except AttributeError, TypeError, ValueError:
        return False
