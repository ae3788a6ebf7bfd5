"""Parts for the `wait_for()` steps of a run, and the oracle `parts`, which shares no code with the store.

Parts commit with their step's mark, and only once. The step ends only when they allow it, each replay sees
the same states, and no jobs wait for each other. A job that is never freed fails `liveness`, and one that is
cancelled for nothing fails `cancel`.
"""

from itertools import count
from typing import NamedTuple

from django_backwave.store.enqueue import enqueue
from tests.stress.simulation.database import ALIAS
from tests.stress.simulation.graph import CANCELLED, SUCCEEDED, WAITING
from tests.stress.simulation.workload import random_job_spec


class Wait(NamedTuple):
    """What a step's function has returned: `new` jobs, and `shared` ones, as a key would return them."""

    job: str
    step: str
    policy: str
    new: list[str]
    shared: list[str]

    @property
    def parts(self):
        return self.new + self.shared


class Parts:
    def __init__(self, world):
        self.world = world
        self._numbers = count(100)
        self._uncommitted = {}  # by their store calls
        self._waits = {}  # by their jobs, until the step is done
        self._failed = {}  # by their jobs: the last wait that a part has failed, which a requeue may reopen
        self._committed, self._forced = set(), set()  # jobs with the names of their steps
        self._requeued = set()
        self._seen_states = {}

    def _says(self, job, text):
        self.world.violates("parts", f"job {self.world.by_id[job].number}: {text}")

    def policy(self, job, step):
        return self.world.streams.of("if-failed", job, step).pick(("wait", "cancel", "run_anyway"))

    def enqueue(self, call, job, step):
        """Be the function of a step."""
        world = self.world
        draw, jobs = world.streams.of("parts", job, step), world.oracles.dump.jobs
        new = []
        for _ in range(draw.among(1, 3)):
            spec = random_job_spec(next(self._numbers), [world.clock.seconds], world.streams)
            world.by_id[spec.job.id.hex] = spec
            enqueue.insert_one(spec.job, using=ALIAS)
            new.append(spec.job.id.hex)
        others = [
            each
            for each, row in sorted(jobs.items())
            if each != job and row.state < SUCCEEDED and world.by_id[each].kind == "steps"
        ]
        shared = [draw.pick(others)] if others and draw.chance(0.5) else []
        self._uncommitted[call] = Wait(job, step, self.policy(job, step), new, shared)
        return new + shared

    def returned(self, job, step, states):
        if self._seen_states.setdefault((job, step), states) != states:
            self._says(job, f"a replay of {step} has seen other states of its parts")

    def look(self, call, old, new):
        marks = self.world.step_oracles.marks
        if (wait := self._uncommitted.get(call)) and new.jobs.keys() & wait.new:
            self._began(self._uncommitted.pop(call), new, marks)
        self._resume_reopened_waits(marks)
        for job, wait in list(self._waits.items()):
            if job not in new.jobs:
                del self._waits[job]
            elif call.kind == "run-now" and old.jobs[job].state == WAITING != new.jobs[job].state:
                self._forced.add((job, wait.step))
            elif call.kind == "requeue" and old.jobs[job].state > SUCCEEDED > new.jobs[job].state:
                self._requeued.add(job)
            elif (mark := marks.get((job, wait.step))) and mark.done_at is not None:
                (self._ended_with_error if mark.error else self._ended)(self._waits.pop(job))

    def _resume_reopened_waits(self, marks):
        for job, wait in list(self._failed.items()):
            if (mark := marks.get((job, wait.step))) and mark.done_at is None:
                self._waits[job] = self._failed.pop(job)
                self._forced.discard((job, wait.step))

    def _began(self, wait, new, marks):
        place = wait.job, wait.step
        if place in self._committed or place not in marks or not new.jobs.keys() >= set(wait.new):
            self._says(wait.job, f"the parts of {wait.step} have not committed once, with its mark")
        if any(self._waits_for(part, wait.job) for part in wait.shared):
            self._says(wait.job, f"a part of {wait.step} waits for it")
            return
        self._committed.add(place)
        self._waits[wait.job] = wait
        self.world.specs += [self.world.by_id[part] for part in wait.new]  # so that operators come to them
        self.world.oracles.accepted.update(wait.new)

    def _waits_for(self, job, other):
        wait = self._waits.get(job)
        if wait is None or (job, wait.step) in self._forced:
            return False
        return any(part == other or self._waits_for(part, other) for part in wait.shared)

    def _ended(self, wait):
        if (wait.job, wait.step) in self._forced:
            return
        for part in wait.parts:
            ends = self.world.graph.ends[part]
            if SUCCEEDED in ends:
                continue
            self.world.saw("went on after a failed part")
            if not (ends and wait.policy == "run_anyway"):
                self._says(wait.job, f"{wait.step} has ended before {part[:8]} allows it")

    def _ended_with_error(self, wait):
        self.world.saw("step failed by a part")
        self._failed[wait.job] = wait
        ends = [self.world.graph.ends[part] for part in wait.parts]
        if wait.policy != "wait" or not any(state > SUCCEEDED for states in ends for state in states):
            self._says(wait.job, f"{wait.step} has failed, and no part has made it")
        if not all(ends) and (wait.job, wait.step) not in self._forced:
            self._says(wait.job, f"{wait.step} has failed before all its parts have ended")

    # For the other oracles.

    def _failed_states(self, wait):
        jobs = self.world.oracles.dump.jobs
        states = {jobs[part].state for part in wait.parts}
        return set() if wait.policy == "run_anyway" else {state for state in states if state > SUCCEEDED}

    def may_cancel(self, job):
        """Whether a part's present state cancels this job. A part that was requeued doesn't."""
        wait = self._waits.get(job)
        if wait is None or wait.policy != "cancel" or not self._failed_states(wait):
            return False
        self.world.saw("cancelled by a part")
        return True

    def is_held(self, job):
        """Whether a job rightly waits for an operator."""
        wait = self._waits.get(job)
        if wait is None or self.world.oracles.dump.jobs[job].state != WAITING:
            return False
        failed = self._failed_states(wait)
        if failed and job in self._requeued:
            return True
        if failed and wait.policy == "cancel":
            return False
        return bool(failed - {CANCELLED}) or any(map(self.is_held, wait.shared))
