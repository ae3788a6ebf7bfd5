"""Finds all jobs that are connected to one job as parents or children, and each job's depth among them."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from itertools import batched, count
from uuid import UUID

from django.db.models import Q, QuerySet

from django_backwave.core.latches import DETACHED_PARENT, ParentsOrChildren
from django_backwave.models import Latch
from django_backwave.store.database import clock, compiled
from django_backwave.store.database.compiled import Statement, compile_select
from django_backwave.store.latches.queries import BATCH_SIZE, is_ordering_latch
from django_backwave.store.reads import chains

#: The search stops at this many jobs, or after this many seconds.
MAX_JOBS = 30_000
MAX_SEARCH_SECONDS = 2.0

#: A job's id as an integer, because sets of UUIDs are several times slower.
type IntJobId = int


class Workflow:
    """The jobs connected to one job, including pruned parents. ``is_cut`` means the search stopped early."""

    def __init__(self, job_id: UUID, *, using: str) -> None:
        self.parents: defaultdict[IntJobId, set[IntJobId]] = defaultdict(set)
        self.children: defaultdict[IntJobId, set[IntJobId]] = defaultdict(set)
        self.is_cut = False
        self._ids = {job_id.int}
        self._search(using)

    def _search(self, using: str) -> None:
        end, searched, before = clock.monotonic() + MAX_SEARCH_SECONDS, set[IntJobId](), list[UUID]()
        for number in count():
            if number >= chains.LEVELS_BEFORE_LOOKING_AHEAD:
                self._look_ahead(self._ids - searched, using)
            if not (level := [UUID(int=each) for each in self._ids - searched]):
                return
            searched |= self._ids
            for batch in batched(level, BATCH_SIZE):
                latches = _select_latches(batch, before, limit=MAX_JOBS, using=using)
                self._add(latches)
                if max(len(latches), len(self._ids)) >= MAX_JOBS or (latches and clock.monotonic() > end):
                    self.is_cut = True
                    return
            # Let the next level's queries skip the latches of up to ten jobs of this level, which are already
            # read. Otherwise thousands of children would each read the latch to their one parent again.
            before = level[:10]

    def _look_ahead(self, newest: set[IntJobId], using: str) -> None:
        """Follow chains from the jobs that were found last, in the direction in which they were found."""
        upwards = [UUID(int=each) for each in newest if each in self.children]
        downwards = [UUID(int=each) for each in newest if each in self.parents]
        self._add(chains.follow_chains(_real_latches(using), upwards, ParentsOrChildren.PARENTS))
        self._add(chains.follow_chains(_real_latches(using), downwards, ParentsOrChildren.CHILDREN))

    def _add(self, latches: Iterable[tuple[UUID, UUID]]) -> None:
        for parent, child in ((parent.int, child.int) for parent, child in latches):
            self.parents[child].add(parent)
            self.children[parent].add(child)
            self._ids |= {parent, child}

    def depths(self) -> dict[IntJobId, int]:
        """Return each job's depth: 1 without parents, otherwise one more than its deepest parent's."""
        missing = {job: len(parents) for job, parents in self.parents.items()}
        level, depth = self._ids - missing.keys(), 1
        found = dict.fromkeys(self._ids, depth)
        while level:
            parents, level, depth = level, set(), depth + 1
            for child in (child for parent in parents for child in self.children.get(parent, ())):
                missing[child] -= 1
                if not missing[child]:
                    level.add(child)
                    found[child] = depth
        return found


def _real_latches(using: str) -> QuerySet[Latch]:
    latches = Latch.objects.using(using).only("parent_id", "child").readable()
    return latches.exclude(is_ordering_latch()).exclude(parent_id=DETACHED_PARENT)


@compiled.cached_statement
def _select_latches(
    job_ids: Collection[UUID], known: Collection[UUID], *, limit: int, using: str
) -> Statement:
    own, read = (Q(parent_id__in=ids) | Q(child_id__in=ids) for ids in (job_ids, known))
    return compile_select(
        _real_latches(using).filter(own & ~read).values_list("parent_id", "child_id")[:limit]
    )
