"""Writes the names, schemas, signatures, classes, steps, queues and keys of all jobs, and compares them.

A job outlives the code that enqueued it. The manifest file records what the last reviewed code accepted, so
that a change which would strand stored jobs is noticed before a deploy. This module queries no database.

The manifest doesn't detect changes to:

- a Django model, or a pydantic model's extra values;
- the tenants that ``each`` and ``turns`` name;
- a default value, from one enum member to another;
- the inside of an enum member's value, if that value is an object other than a dataclass;
- anything else that a key function reads, such as a member's name or label.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from django_backwave.client import keys, registry
from django_backwave.client.jobs import BackWaveTask
from django_backwave.core import celery
from django_backwave.management.manifest.classes import (
    DeclaredTypes,
    declared_types_of,
    find_type_breaking_changes,
)
from django_backwave.management.manifest.enums import (
    EnumMemberValues,
    enum_members_in_key,
    find_enum_breaking_changes,
)
from django_backwave.management.manifest.parameters import (
    ParameterTypes,
    find_parameter_breaking_changes,
    parameter_types_of,
    types_behind_missing_names,
)
from django_backwave.management.manifest.signature import (
    find_incompatibility,
    signature_from_text,
    signature_to_text,
)

#: The version of the file format.
FORMAT_VERSION = 1

#: The fields that a manifest file may lack. They are omitted when empty.
_OPTIONAL_FIELDS = {"members", "sequence", "steps", "takes", "types"}

_LIST_FIELDS = ("aliases", "accepts", "steps")

#: A placeholder for the queue of a Celery task whose route depends on the call.
_DYNAMIC_QUEUE = "(chosen for each call)"


@dataclass(frozen=True, slots=True, kw_only=True)
class ManifestEntry:
    """The manifest's record of one job. ``signature`` lists the parameters, without types or defaults."""

    aliases: tuple[str, ...]
    accepts: tuple[str | None, ...]
    key: str | None
    queue: str
    schema: str | None
    signature: str
    types: DeclaredTypes = field(default_factory=dict)
    members: EnumMemberValues = field(default_factory=dict)
    steps: tuple[str, ...] = ()
    takes: ParameterTypes | None = None  # None if the file doesn't record this
    sequence: str | None = None  # also None if the file doesn't record this

    @property
    def schemas(self) -> tuple[str | None, ...]:
        """Every schema that the job accepts."""
        return (self.schema, *self.accepts)


type Manifest = Mapping[str, ManifestEntry]


def build_manifest() -> Manifest:
    """Return the manifest of the jobs that this process has registered, by their job names."""
    return {task.job_name: _build_entry(_unwrap_celery_task(task)) for task in registry.tasks()}


def dumps(manifest: Manifest, *, only_ascii: bool = False) -> str:
    """Return a manifest as deterministic JSON, with one line per value."""
    jobs = {name: _entry_to_json(entry) for name, entry in manifest.items()}
    content = {"jobs": jobs, "version": FORMAT_VERSION}
    # The format has the sequences at the top, and not among each job's fields.
    if sequences := {name: each.pop("sequence") for name, each in jobs.items() if "sequence" in each}:
        content["sequences"] = sequences
    return json.dumps(content, indent=2, sort_keys=True, ensure_ascii=only_ascii) + "\n"


def loads(text: str) -> Manifest:
    """Parse the output of ``dumps``. Raises a ValueError that says which part is invalid."""
    content = json.loads(text)
    if not isinstance(content, dict) or content.get("version") != FORMAT_VERSION:
        raise ValueError(f'it is not of the form {{"jobs": {{…}}, "version": {FORMAT_VERSION}}}')
    jobs = content.get("jobs")
    if not isinstance(jobs, dict):
        raise ValueError('"jobs" must be an object of job names')
    sequences = content.get("sequences", {})
    if not isinstance(sequences, dict):
        raise ValueError('"sequences" must be an object of job names')
    return {name: _entry_from_json(name, values, sequences.get(name)) for name, values in jobs.items()}


def with_unknown_types_from(committed: Manifest, code: Manifest) -> Manifest:
    """Return the code's manifest, with the committed types where an annotation can't be evaluated."""
    merged = dict(code)
    for task in registry.tasks():
        if (before := committed.get(task.job_name)) is not None and before.takes:
            entry, kept = code[task.job_name], types_behind_missing_names(task, before.takes)
            merged[task.job_name] = replace(entry, takes=(entry.takes or {}) | kept)
    return merged


def is_up_to_date(committed: Manifest, code: Manifest) -> bool:
    """Whether a committed manifest matches the code, ignoring fields that its release didn't record."""
    return committed.keys() == code.keys() and all(
        entry == _without_unrecorded_fields(code[name], entry) for name, entry in committed.items()
    )


def _without_unrecorded_fields(entry: ManifestEntry, committed: ManifestEntry) -> ManifestEntry:
    return replace(
        entry,
        takes=None if committed.takes is None else entry.takes,
        sequence=None if committed.sequence is None else entry.sequence,
    )


def find_breaking_changes(before: Manifest, after: Manifest) -> list[str]:
    """Return one line for each change between two manifests that would break stored jobs."""
    targets = {alias: entry for entry in after.values() for alias in entry.aliases} | dict(after)
    return [
        line
        for name, entry in sorted(before.items())
        for line in _find_job_breaking_changes(name, entry, targets)
    ]


def _unwrap_celery_task(job: BackWaveTask) -> BackWaveTask:
    """For a Celery task, return a job with the task's own signature, key and queue.

    The registered job of a Celery task only carries a message. Any other job is returned unchanged.
    """
    if not job.is_celery:
        return job
    from django_backwave.contrib.celery import definitions, project  # other projects may lack Celery

    try:
        queue = project.route_task_to_queue(job.job_name, (), {}, {})
    except Exception:  # a router that reads the arguments may raise anything
        queue = _DYNAMIC_QUEUE
    # Mark the job ``json_only``: Celery serializes the arguments itself, so their annotations don't matter.
    call = definitions.definition_by_name(job.job_name).call or job
    return call.with_checked(queue_name=queue, schema=job.schema, json_only=True)


def _build_entry(task: BackWaveTask) -> ManifestEntry:
    return ManifestEntry(
        aliases=tuple(sorted(task.aliases)),
        accepts=tuple(sorted(set(task.accepts), key=lambda schema: schema or "")),
        key=keys.describe_key(task.key),
        queue=task.queue_name,
        schema=task.schema,
        signature=signature_to_text(registry.signature(task)),
        types=declared_types_of(task),
        members=enum_members_in_key(task),
        steps=tuple(sorted(task.steps)),
        takes=parameter_types_of(task),
        sequence=keys.describe_key(task.sequence),
    )


def _entry_to_json(entry: ManifestEntry) -> dict[str, Any]:
    written = {name: value for name, value in asdict(entry).items() if value or name not in _OPTIONAL_FIELDS}
    return written if entry.takes is None else written | {"takes": entry.takes}


def _is_dict_of_string_lists(value: Any) -> bool:
    return isinstance(value, dict) and all(
        isinstance(parts, list) and all(isinstance(part, str) for part in parts) for parts in value.values()
    )


def _entry_from_json(name: str, values: Any, sequence: Any) -> ManifestEntry:
    wanted = set(ManifestEntry.__dataclass_fields__) - _OPTIONAL_FIELDS
    if not isinstance(values, dict) or set(values) - _OPTIONAL_FIELDS != wanted:
        raise ValueError(f"the job {name!r} must have {', '.join(sorted(wanted))}")
    if odd := next(
        (each for each in ("types", "takes") if not _is_dict_of_string_lists(values.get(each, {}))), None
    ):
        raise ValueError(f"{odd} of the job {name!r} must be an object with a list of strings for each name")
    if not isinstance(members := values.get("members", {}), dict):
        raise ValueError(f"members of the job {name!r} must be an object")
    values = {"steps": [], "sequence": sequence, **values}
    for option in _LIST_FIELDS:
        if not isinstance(values[option], list):
            raise ValueError(f"{option} of the job {name!r} must be a list")
    texts = [*values["aliases"], *values["steps"], *members.values(), values["queue"], values["signature"]]
    nullable = (*values["accepts"], values["key"], values["schema"], values["sequence"])
    texts += [text for text in nullable if text is not None]
    if not all(isinstance(text, str) for text in texts):
        raise ValueError(f"values of the job {name!r} must be strings")
    try:
        signature_from_text(values["signature"])
    except ValueError as error:
        raise ValueError(f"signature of the job {name!r}: {error}") from None
    lists: dict[str, Any] = {option: tuple(values[option]) for option in _LIST_FIELDS}
    return ManifestEntry(**values | lists)


def _find_job_breaking_changes(
    name: str, before: ManifestEntry, targets: Mapping[str, ManifestEntry]
) -> Iterator[str]:
    seen: list[ManifestEntry] = []
    for each in (name, *before.aliases):
        if before.schema == celery.SCHEMA and (each not in targets or targets[each].schema != celery.SCHEMA):
            yield (
                f"{each}: no Celery task has this name any more, and stored ones would be quarantined. Keep "
                f"a task with name={each!r} until none waits."
            )
        elif each not in targets or targets[each].schema == celery.SCHEMA != before.schema:
            yield (
                f"{each}: no job has this name or alias any more, and stored ones would be quarantined. Add "
                f"{each!r} to the aliases of the job that takes its place."
            )
        elif targets[each] not in seen:
            seen.append(targets[each])
            yield from (f"{each}: {line}" for line in _find_entry_breaking_changes(before, targets[each]))


def _find_entry_breaking_changes(before: ManifestEntry, after: ManifestEntry) -> Iterator[str]:
    for schema in (schema for schema in before.schemas if schema not in after.schemas):
        yield (
            f"jobs stored {keys.describe_schema(schema)} are no longer accepted, and would be quarantined. "
            f"Put {schema!r} into accepts until none is left."
        )
    if set(before.schemas) & set(after.schemas):
        reason = find_incompatibility(
            signature_from_text(before.signature), signature_from_text(after.signature)
        )
        if reason is not None:
            yield (
                f"not every call stored for {before.signature} fits {after.signature}: {reason}. Keep the "
                "old parameters as they are, and give new ones a default."
            )
        yield from find_type_breaking_changes(before.types, after.types)
        if before.takes is not None and after.takes is not None:
            kept = (
                signature_from_text(before.signature).parameters.keys()
                & signature_from_text(after.signature).parameters
            )
            yield from find_parameter_breaking_changes(before.takes, after.takes, kept)
        yield from _find_step_breaking_changes(before, after)
    yield from _find_queue_and_key_changes(before, after)
    if before.sequence not in (None, after.sequence):
        new_sequence = "none" if after.sequence is None else repr(after.sequence)
        yield (
            f"the sequence changes from {before.sequence!r} to {new_sequence}. New jobs will not wait for "
            "the stored ones, so let those finish first."
        )


def _find_step_breaking_changes(before: ManifestEntry, after: ManifestEntry) -> Iterator[str]:
    if bool(before.steps) != bool(after.steps):
        yield (
            f"it {'gets' if after.steps else 'loses'} its steps, and so other idempotency keys and marks. "
            "Jobs that have begun would repeat their effects. Let them end first, or choose a new job name."
        )
        return
    for word in sorted(set(before.steps) - set(after.steps)):
        yield (
            f"{word!r} is no longer in steps, and jobs that have recorded it would be held back. Leave it "
            "there until none is left, and never rename a step."
        )


def _find_queue_and_key_changes(before: ManifestEntry, after: ManifestEntry) -> Iterator[str]:
    """Yield the consequences of a changed queue or key. For a job without a key, only the queue matters."""
    if before.queue != after.queue:
        yield (
            f"the queue changes from {before.queue!r} to {after.queue!r}. Keep a worker on "
            f"{before.queue!r} until its stored jobs are done."
        )
    if before.key is not None and (before.queue, before.key) != (after.queue, after.key):
        yield (
            f"the key changes from {_describe_key(before)} to {_describe_key(after)}. "
            "Enqueues will not find the existing generations, so their work may be done twice."
        )
    else:
        yield from find_enum_breaking_changes(before.members, after.members)


def _describe_key(entry: ManifestEntry) -> str:
    return f"{entry.key!r} in queue {entry.queue!r}" if entry.key is not None else "none"
