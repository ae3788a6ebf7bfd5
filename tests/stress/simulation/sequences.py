"""Sequences for a run, and the oracle `sequence`: only the first remaining job of each is free to run.

The model is a list for each sequence, in the order of the commits, and shares no code with the store. A head
that nobody frees fails `liveness`.
"""

from collections import defaultdict

from tests.stress.simulation.graph import CANCELLED, DEAD, QUARANTINED, READY, RUNNING, SUCCEEDED, WAITING

NAMES = ("a", "a", "b", "c", None)


class Sequences:
    def __init__(self, world):
        self.world = world
        self.name_of = {}
        self.lines = defaultdict(list)
        self.enqueued = []  # all jobs, in the order of their enqueues

    def in_sequence(self, job, number):
        """Return a job that has one of a few sequences, or none."""
        if not self.world.plan.sequences:
            return job
        self.name_of[job.id.hex] = self.world.streams.of("sequence", number).pick(NAMES)
        return job._replace(sequence=self.name_of[job.id.hex])

    def look(self, new):
        self.enqueued += [job for job in new.jobs if self.name_of.get(job) and job not in self.enqueued]
        for job in self.enqueued:
            line = self.lines[self.name_of[job]]
            remains = job in new.jobs and new.jobs[job].state not in (SUCCEEDED, CANCELLED)
            if remains and job not in line:
                line.append(job)
            elif job in line and not remains:
                line.remove(job)
        for head, *others in filter(None, self.lines.values()):
            if others and new.jobs[head].state in (DEAD, QUARANTINED):
                self.world.saw("a dead letter held its sequence")
            for job in others:
                if new.jobs[job].state in (READY, RUNNING):
                    self.world.violates("sequence", f"{job[:8]} is free to run before {head[:8]} has ended")

    def is_held(self, job):
        """Whether a job rightly waits for an operator."""
        jobs, line = self.world.oracles.dump.jobs, self.lines[self.name_of.get(job)]
        return job in line and jobs[job].state == WAITING and jobs[line[0]].state in (DEAD, QUARANTINED)
