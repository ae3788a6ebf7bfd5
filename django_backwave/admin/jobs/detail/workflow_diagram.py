"""The diagram on a job's page that shows the jobs connected to it through parents and children.

Jobs are arranged in columns by depth: a child is to the right of its parents. Within a column, the jobs with
the same name share one box.
"""

from collections import defaultdict
from collections.abc import Iterable
from itertools import batched, pairwise
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import QuerySet
from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.links import admin_url, link_or_text
from django_backwave.core.latches import IfFailed
from django_backwave.core.states import GIVEN_UP, READY, JobState, ReadyPhase
from django_backwave.models import Job
from django_backwave.monitoring.reads.ready_phases import phases_by_id
from django_backwave.monitoring.reads.workflow import IntJobId, Workflow
from django_backwave.store.latches import queries

#: Up to this many levels of parents and children, each level gets a column. Beyond it, levels share columns.
MAX_DEPTH_COLUMNS = 12

#: The maximum number of boxes in a column, besides the current job's box.
MAX_BOXES = 8

#: The maximum number of job ids to put into the search query of a link to the job list.
MAX_SEARCH_IDS = 50

#: The display order of states: failures first, then the jobs that others may be waiting for.
_STATE_ORDER = (
    JobState.DEAD_LETTERED,
    JobState.QUARANTINED,
    JobState.RUNNING,
    JobState.READY,
    JobState.CANCELLED,
    JobState.WAITING,
    JobState.SUCCEEDED,
)


class JobNode(NamedTuple):
    """A job of the workflow. ``rank`` is the index of its state in ``_STATE_ORDER``."""

    rank: int
    name: str
    pk: IntJobId
    phase: ReadyPhase | None


class JobNameBox(NamedTuple):
    """A box in the diagram, which stands for all jobs with the same name in one column.

    ``after`` lists the names of their parents. It is empty if these are exactly the previous column's names.
    """

    name: str
    counts: list[str]
    after: str
    has_failed: bool
    is_here: bool


class DepthColumn(NamedTuple):
    """A column of the diagram, with the jobs at one depth of the workflow, or at a range of depths.

    ``more`` is the text "and N more" if some boxes are left out.
    """

    depths: str
    boxes: list[JobNameBox]
    more: str


class WorkflowDiagram:
    """The diagram of a job's workflow. It shows only the jobs in ``visible``, which the user may see.

    ``columns`` is empty if the job has neither parents nor children.
    """

    def __init__(self, job_id: UUID, visible: QuerySet[Job], *, site: str, by_phase: bool) -> None:
        self._current_id, self._site = job_id.int, site
        self._workflow = workflow = Workflow(job_id, using=visible.db)
        self.columns: list[DepthColumn] = []
        if not workflow.parents:
            return
        depths = workflow.depths()
        self._nodes = _load_nodes(depths, visible, by_phase=by_phase)
        self.is_cut, self.has_gaps = workflow.is_cut, len(self._nodes) < len(depths)
        self.if_failed = _describe_parent_failure_policy(job_id, visible.db)
        by_depth = defaultdict(list)
        for node in self._nodes.values():
            by_depth[depths[node.pk]].append(node)
        previous_names: set[str] = set()
        for depth_range in _column_depth_ranges(by_depth, here=depths[self._current_id]):
            if nodes := [node for depth in depth_range for node in by_depth[depth]]:
                self.columns.append(self._build_column(depth_range, nodes, previous_names))
                previous_names = {node.name for node in nodes}

    def _build_column(
        self, depth_range: range, nodes: list[JobNode], previous_names: set[str]
    ) -> DepthColumn:
        by_name = defaultdict(list)
        for node in sorted(nodes):
            by_name[node.name].append(node)
        here = self._nodes.get(self._current_id)
        boxes = [
            self._build_box(jobs, previous_names if len(depth_range) == 1 else None, is_here=here in jobs)
            for place, jobs in enumerate(by_name.values())
            if place < MAX_BOXES or here in jobs
        ]
        depths = (
            f"{depth_range[0]:,}"
            if len(depth_range) == 1
            else f"{depth_range[0]:,}\N{EN DASH}{depth_range[-1]:,}"
        )
        return DepthColumn(depths, boxes, display.and_n_more_text(len(by_name) - len(boxes)))

    def _build_box(
        self, jobs: list[JobNode], previous_names: set[str] | None, *, is_here: bool
    ) -> JobNameBox:
        by_state = defaultdict(list)
        for job in sorted(jobs, key=lambda job: (job.rank, job.phase or "")):
            by_state[job.phase or _STATE_ORDER[job.rank]].append(job.pk)
        parents = set[IntJobId]().union(*(self._workflow.parents.get(job.pk, ()) for job in jobs))
        after = {self._nodes[pk].name for pk in parents & self._nodes.keys()}
        parents_are_implied = previous_names is None or not after or after == previous_names
        short_names = sorted({each.split(".")[-1] for each in after})
        return JobNameBox(
            name=display.render_job_name(jobs[0].name),
            counts=[self._state_count_link(jobs[0].name, state, ids) for state, ids in by_state.items()],
            after="" if parents_are_implied else display.render_name_list(short_names, most=3),
            has_failed=not GIVEN_UP.isdisjoint(by_state),
            is_here=is_here,
        )

    def _state_count_link(self, name: str, state: JobState | ReadyPhase, ids: list[IntJobId]) -> str:
        url = (
            admin_url("job_change", UUID(int=ids[0]), site=self._site)
            if len(ids) == 1
            else admin_url("job_changelist", site=self._site, query=self._job_list_query(name, state, ids))
        )
        badge = (
            display.phase_badge(state) if isinstance(state, ReadyPhase) else display.stored_state_badge(state)
        )
        return link_or_text(url, format_html("{} {}", f"{len(ids):,}", badge))

    def _job_list_query(self, name: str, state: JobState | ReadyPhase, ids: list[IntJobId]) -> dict[str, Any]:
        """Return the query parameters that make the job list show these jobs.

        Normally this is a search for their ids. If they are too many but share a parent or a child, filter by
        that job. Otherwise search for only the first ``MAX_SEARCH_IDS`` ids.
        """
        sides = {"parent": self._workflow.parents, "child": self._workflow.children}
        for side, relatives in sides.items() if len(ids) > MAX_SEARCH_IDS else ():
            if shared := set.intersection(*(relatives.get(pk, set()) for pk in ids)):
                value = state.value if isinstance(state, ReadyPhase) else state.label
                return {side: UUID(int=min(shared)), "job": name, "state": value}
        return {"q": " ".join(str(UUID(int=pk)) for pk in ids[:MAX_SEARCH_IDS])}


def _load_nodes(ids: Iterable[IntJobId], visible: Any, *, by_phase: bool) -> dict[IntJobId, JobNode]:
    jobs = visible.order_by().filter(state__in=_STATE_ORDER).values_list("pk", "name", "state")
    found = [job for batch in batched(ids, queries.BATCH_SIZE) for job in jobs.filter(pk__in=batch)]
    ready = [pk for pk, _name, state in found if state == READY] if by_phase else []
    phases: dict[UUID, ReadyPhase] = {}
    for batch in batched(ready, queries.BATCH_SIZE):
        phases |= phases_by_id(batch, using=visible.db)
    return {
        pk.int: JobNode(_STATE_ORDER.index(state), name, pk.int, phases.get(pk)) for pk, name, state in found
    }


def _column_depth_ranges(by_depth: dict[int, list[JobNode]], *, here: int) -> list[range]:
    """Return, for each column of the diagram, the range of workflow depths that it shows.

    Normally each depth has a column. In a deep workflow, most depths are merged. Only the current job's
    depth, the two next to it, and up to three depths with failed, running or ready jobs stay separate.
    """
    last = max(by_depth, default=here)
    apart: Iterable[int] = range(1, last + 1)
    if last > MAX_DEPTH_COLUMNS:
        ranked = sorted((min(nodes).rank, depth) for depth, nodes in by_depth.items())
        worst = [depth for rank, depth in ranked[:3] if rank < _STATE_ORDER.index(JobState.CANCELLED)]
        apart = {here - 1, here, here + 1, *worst}
    edges = {1, last + 1, *apart, *(depth + 1 for depth in apart)}
    return [range(*pair) for pair in pairwise(sorted(edges))]


def _describe_parent_failure_policy(job_id: UUID, using: str) -> str:
    """Describe what a parent's failure does to this job, or return "" if the job would just keep waiting."""
    latches = queries.shut_latches(using).filter(child_id=job_id).only("if_failed")
    texts: dict[str | None, str] = {
        IfFailed.CANCEL: _("If a parent fails, this job is cancelled."),
        IfFailed.RUN_ANYWAY: _("This job runs even if a parent fails."),
    }
    return texts.get(next(iter(latches.values_list("if_failed", flat=True)[:1]), None), "")
