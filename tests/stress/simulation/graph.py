"""Random graphs for a run, and the oracle `latch`: no child is ready before its parents allow it.

The model is a dictionary of pairs, and shares no code with the store. A lost child fails `liveness`, and
one that is cancelled for nothing fails `cancel`.
"""

from collections import defaultdict
from uuid import UUID

from django_backwave.core.latches import IfFailed, Parent

WAITING, READY, RUNNING, SUCCEEDED, CANCELLED, DEAD, QUARANTINED = range(7)


class Graph:
    def __init__(self, world):
        self.world = world
        self.parents, self.policy = defaultdict(list), {}
        self.ends = defaultdict(set)  # every end that each job has ever had
        self.forced, self.requeued, self.pruning = set(), set(), False
        self.started = set()

    def with_parents(self, spec):
        """Return a job that comes after some of those that exist."""
        if not self.world.plan.graphs:
            return spec.job
        draw, jobs, job = (
            self.world.streams.of("graph", spec.number),
            self.world.oracles.dump.jobs,
            spec.job.id.hex,
        )
        unfinished = [each for each in sorted(jobs) if jobs[each].state < SUCCEEDED]
        choices = sorted(jobs) + 3 * unfinished
        self.parents[job] = sorted({draw.pick(choices) for _ in range(draw.among(0, 3)) if choices})
        self.policy[job] = draw.pick(("wait", "cancel", "run_anyway"))
        after = tuple(Parent(UUID(each)) for each in self.parents[job])
        return spec.job._replace(after=after, if_failed=IfFailed(self.policy[job]))

    def look(self, call, old, new):
        self.pruning |= call.kind == "prune" and call.owner.host.prunes
        for job, row in new.jobs.items():
            if row.state >= SUCCEEDED:
                self.ends[job].add(row.state)
        for job, row in new.jobs.items():
            if self.parents[job] and (job not in old.jobs or old.jobs[job].state != row.state):
                self._moved(call, job, row.state)
        self._none_is_early(new)

    def _none_is_early(self, new):
        """A child that no claim has taken is never ready while a parent is unfinished, requeued or not."""
        for job, row in new.jobs.items():
            if row.state == RUNNING:
                self.started.add(job)
            elif row.state >= SUCCEEDED:
                self.started.discard(job)
            elif row.state == READY and job not in self.forced and job not in self.started:
                for parent in self.parents[job]:
                    if parent in new.jobs and new.jobs[parent].state < SUCCEEDED:
                        self.world.violates("latch", f"{job[:8]} is ready while {parent[:8]} is unfinished")

    def _moved(self, call, job, state):
        if call.kind == "requeue":
            self.requeued.add(job)
        if call.kind == "run-now":
            self.forced.add(job)
        if state in (READY, RUNNING) and job not in self.forced:
            for parent in self.parents[job]:
                ends = self.ends[parent]
                if not (SUCCEEDED in ends or (ends and self.policy[job] == "run_anyway")):
                    self.world.violates("latch", f"{job[:8]} is ready before {parent[:8]} allows it")

    def may_cancel(self, job):
        """Whether a parent's end may have cancelled this job."""
        failures = {end for parent in self.parents[job] for end in self.ends[parent]} - {SUCCEEDED}
        if not failures or self.policy[job] == "run_anyway":
            return False
        return CANCELLED in failures or self.policy[job] == "cancel" or self.pruning

    def is_held(self, job):
        """Whether a job rightly waits for an operator."""
        jobs = self.world.oracles.dump.jobs
        if jobs[job].state != WAITING:
            return False
        parents = {each: jobs[each].state for each in self.parents[job] if each in jobs}
        failures = {state for state in parents.values() if state > SUCCEEDED}
        if failures and self.policy[job] != "run_anyway":
            return job in self.requeued or (self.policy[job] == "wait" and CANCELLED not in failures)
        return any(map(self.is_held, parents))
