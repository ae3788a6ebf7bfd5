"""The lists of parents and children on a job's page."""

from collections import Counter
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from django.db.models import QuerySet
from django.utils.translation import gettext as _

from django_backwave.admin import display
from django_backwave.admin.links import address, linked
from django_backwave.base.durations import NOTHING
from django_backwave.core.bounds import MOST_PARENTS
from django_backwave.core.latches import BY_HAND, IfFailed, Side
from django_backwave.core.states import REQUEUEABLE
from django_backwave.models import Job
from django_backwave.models.job import STATE_LABELS
from django_backwave.store.reads import relatives

#: The relatives that a list shows.
SHOWN = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class RelativesPart:
    """One list. ``counts`` link to the list of jobs."""

    side: str
    title: str
    counts: list[Any]
    rows: list[tuple[Any, ...]]
    note: str


def parts(job_id: UUID, visible: QuerySet[Job], *, site: str) -> list[RelativesPart]:
    """Return the lists that are not empty. Only ``visible`` jobs show their names."""
    return [part for side in Side if (part := _part(job_id, side, visible, site))]


def _part(job_id: UUID, side: Side, visible: Any, site: str) -> RelativesPart | None:
    found = relatives.of(job_id, side, using=visible.db)
    rows = list(found.values_list(side.value, "state", "ended_as", "if_failed")[: MOST_PARENTS + 1])
    if not rows:
        return None
    # Those that hold things up come first.
    first = sorted(rows, key=lambda row: (row[2] is not None, row[1] not in REQUEUEABLE, row[0]))[:SHOWN]
    names = dict(visible.filter(pk__in=[row[0] for row in first]).readable().values_list("pk", "name"))
    query = {"child" if side is Side.PARENTS else "parent": job_id}
    counts = Counter(row[1] for row in rows[:MOST_PARENTS])
    return RelativesPart(
        side=side.name.lower(),
        title=_("It comes after") if side is Side.PARENTS else _("After it come"),
        counts=[
            linked(
                address("job_changelist", site=site, query=query | {"state": state.label}),
                f"{counts[state]:,} {label}",
            )
            for state, label in STATE_LABELS.items()
            if counts[state]
        ],
        rows=[
            (
                linked(address("job_change", pk, site=site) if pk in names else "", display.short_id(pk)),
                display.breaking(names.get(pk, NOTHING)),
                _("pruned") if state is None else display.ended_as(state),
                _latch(ended_as, if_failed),
            )
            for pk, state, ended_as, if_failed in first
        ],
        note=_("Only %(most)s are counted.") % {"most": f"{MOST_PARENTS:,}"}
        if len(rows) > MOST_PARENTS
        else "",
    )


def _latch(ended_as: int | None, if_failed: str) -> str:
    if ended_as is not None:
        return _("skipped by Run now") if ended_as == BY_HAND else _("over")
    waits: dict[str, str] = {
        IfFailed.CANCEL: _("for a success; a failure cancels"),
        IfFailed.RUN_ANYWAY: _("for any end"),
    }
    return waits.get(if_failed, _("for a success"))
