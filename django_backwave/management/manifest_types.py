"""Lists the classes that a job declares, and finds breaking changes to them."""

from collections.abc import Iterator
from enum import Enum, Flag

from django_backwave.client.arguments.declared_classes import declared_by
from django_backwave.client.arguments.objects import fields_of
from django_backwave.client.jobs import BackWaveTask

#: The members or fields of each class, by its name.
type Types = dict[str, list[str]]

#: Follows the name of a field that has a default, as in a manifest's signatures.
_OPTIONAL = "=..."

#: Precedes the name of a member of an enum.
_MEMBER = "."

#: Added to the members of a ``Flag``, because stored calls may combine several members, or have none.
_FLAGS = ".|"


def types_of(task: BackWaveTask) -> Types:
    """Return the members or fields of a job's declared classes, on which stored calls may depend."""
    classes = {} if task.json_only else declared_by(task).classes
    return {
        name: sorted({part for kind in kinds for part in _parts(kind)}) for name, kinds in classes.items()
    }


def _parts(kind: type) -> list[str]:
    if issubclass(kind, Enum):
        members = [f"{_MEMBER}{name}" for name in kind.__members__]
        return [*members, _FLAGS] if issubclass(kind, Flag) else members
    return [name if default is None else f"{name}{_OPTIONAL}" for name, default in fields_of(kind).items()]


def breaches_of_types(before: Types, after: Types) -> Iterator[str]:
    """Yield each change of the classes that stored calls may not survive."""
    for name, olds in sorted(before.items()):
        if name not in after:
            yield (
                f"the class {name} is no longer declared, and stored jobs that have it would be quarantined. "
                "Keep it in types until none is left."
            )
        else:
            yield from _of_class(name, olds, after[name])


def _of_class(name: str, olds: list[str], news: list[str]) -> Iterator[str]:
    kept = {part.removesuffix(_OPTIONAL) for part in news}
    if _FLAGS in olds and _FLAGS not in news:
        yield (
            f"{name} is no longer a Flag, and stored jobs that have several of its members, or none, would "
            "be quarantined. Keep it a Flag until none is left."
        )
    for gone in sorted({part.removesuffix(_OPTIONAL) for part in olds} - kept - {_FLAGS}):
        yield (
            f"{name}.{gone.removeprefix(_MEMBER)} is gone, and stored jobs that have it would be "
            "quarantined. Keep it until none is left."
        )
    for part in news:
        if part not in olds and not part.startswith(_MEMBER) and not part.endswith(_OPTIONAL):
            yield (
                f"stored jobs may lack {name}.{part}, and would be quarantined. Give that field a default "
                "that needs neither validation nor other fields."
            )
