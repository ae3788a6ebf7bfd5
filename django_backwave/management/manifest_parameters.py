"""Lists the non-JSON types that a job's parameters accept, and finds breaking changes to them."""

from collections.abc import Iterator
from typing import Any

from django_backwave.client.arguments import coercion, objects, scalars
from django_backwave.client.jobs import BackWaveTask

#: The names of the accepted types, for each parameter that accepts anything other than JSON.
type Takes = dict[str, list[str]]

_JSON = "JSON"

#: Precedes a model's label.
_ROW = "row of "

#: Added to the types if the handler is decorated, because then a primary key can't stand for a row.
_DECORATED = "(decorated)"


def takes_of(task: BackWaveTask) -> Takes:
    """Return the types that a job's stored calls can contain, according to its annotations."""
    shapes = {} if task.json_only else coercion.shapes_of(task)
    kinds = {name: {_name(task, each) for each in shapes[name].all_kinds(with_keys=False)} for name in shapes}
    more = [] if coercion.reads_rows(task) else [_DECORATED]
    return {name: [*sorted(names), *more] for name, names in kinds.items() if names - {_JSON}}


def _name(task: BackWaveTask, kind: Any) -> str:
    if coercion.is_concrete_model(kind):
        return f"{_ROW}{kind._meta.label}"
    is_tagged = objects.is_declarable(kind) or scalars.scalar_of(kind)
    return (
        kind.__qualname__ if is_tagged and (kind in task.types or not objects.passes_as_json(kind)) else _JSON
    )


def breaches_of_parameters(before: Takes, after: Takes, names: set[str]) -> Iterator[str]:
    """Yield a line per parameter in ``names`` whose stored values the handler may no longer accept."""
    for name in sorted(names):
        olds, news = before.get(name, [_JSON]), after.get(name, [_JSON])
        reads_row = len(news) == 1 and news[0].startswith(_ROW)  # from a stored primary key
        olds, news = ([each for each in kinds if each != _DECORATED] for kinds in (olds, news))
        if gone := [each for each in olds if each not in news and not (each == _JSON and reads_row)]:
            yield (
                f"stored jobs may bring {' or '.join(gone)} for {name!r}, which now takes "
                f"{' or '.join(news)}. Let the handler and its annotation take both until none is left."
            )
