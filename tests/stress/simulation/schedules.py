"""Schedules in the simulator: real timetables under the world's faults, with oracles of their own.

occurrence   no schedule has two jobs for one instant
punctual     each occurrence gets its job
early        none gets one before it has come, before its rule was known, in a pause or against an override
"""

import json
from collections import Counter
from datetime import datetime, timedelta
from functools import partial

from django_backwave.features.schedules.crontab import parse_rule
from django_backwave.features.schedules.due_schedules import SchedulePoller
from django_backwave.features.schedules.schedule import Schedule
from django_backwave.features.schedules.store import enqueue as store
from django_backwave.features.schedules.store import operate
from tests.features.schedules.handlers import tick
from tests.stress.simulation.actors import Actor
from tests.stress.simulation.clock import SECOND, micros_of
from tests.stress.simulation.database import ALIAS
from tests.stress.simulation.workload import HORIZON
from tests.stress.simulation.world import Call, World

#: Seconds between occurrences. Old code has `moved` at OLD, and operators override `operated` with OVERRIDE.
EVERY, OLD, OVERRIDE = {"plain": 2, "keyed": 3, "moved": 4, "operated": 2}, 5, 3

END = HORIZON + 20


def key(at, who):
    return f"{who}:{at}"


def schedules_declared_in_code(*, old):
    return {
        f"code:{name}": Schedule(
            id=f"code:{name}",
            task=tick.using(key=key, on_conflict="reject") if name == "keyed" else tick,
            rule=parse_rule(timedelta(seconds=OLD if old and name == "moved" else seconds)),
            args=[],
            kwargs={"who": name},
            occurrence="at",
            overlap=True,
            catch_up=1,
        )
        for name, seconds in EVERY.items()
    }


class SimulatedScheduler:
    """A worker that only looks. Another one takes its place when it dies."""

    def __init__(self, world, host, number):
        self.world, self.place, self.name = world, (host, number), f"keeper{host}:{number}"
        self.alive, self.frozen_until, self.looks = True, 0, 0
        self.draw = world.streams.of("keeper", *self.place)
        old = world.faults.happens("old-code", *self.place) is not None
        world.oracles.known.setdefault(OLD if old else EVERY["moved"], world.clock.seconds)
        self.timetable = SchedulePoller(
            schedules_declared_in_code(old=old), using=ALIAS, random=self.draw.unit
        )
        if old or world.faults.happens("kill", *self.place):
            world.at(self.draw.between(0, HORIZON - world.clock.seconds), partial(self.die, "killed"))
        if world.faults.happens("freeze", *self.place):
            world.at(self.draw.between(0, HORIZON - world.clock.seconds), self.freeze)
        self.look()

    def look(self):
        self.looks += 1
        if self.world.clock.seconds < END:
            self.world.call(
                Call(self, "look", lambda _: self.timetable.poll(), self.rest, (*self.place, self.looks))
            )

    def rest(self, ended):
        self.world.at(1.0 if ended.error else min(5.0, ended.value.next_due_in), self.look, self)

    def freeze(self):
        self.frozen_until = self.world.clock.micros + round(self.draw.between(1, 8) * SECOND)

    def die(self, why):
        if self.alive:
            self.alive = False
            self.world.drop_calls(self)
            self.world.at(
                self.draw.between(0.1, 5),
                partial(SimulatedScheduler, self.world, self.place[0], self.place[1] + 1),
            )


class ScheduleOracles:
    """Compares the jobs after each commit with what the rules and the operators allow."""

    def __init__(self, world):
        self.world, self.jobs, self.known, self.born = world, Counter(), {}, {}
        self.operated = {"paused": False, "override": False}
        self.operated_at = self.settled_at = 0.0

    def look(self, call):
        now, ask = self.world.clock.seconds, self.world.database._raw.execute
        for (id,) in ask("SELECT id FROM django_backwave_schedule").fetchall():
            self.born.setdefault(id.removeprefix("code:"), now)
        if call.kind in self.operated and self.operated[call.kind] != call.owner.value:
            self.operated[call.kind] = call.owner.value
            self.operated_at, self.settled_at = call.owner.began, now
        calls = [
            json.loads(text)["kwargs"]
            for (text,) in ask("SELECT payload FROM django_backwave_job").fetchall()
        ]
        jobs = Counter(
            (each["who"], micros_of(datetime.fromisoformat(each["at"])) // SECOND) for each in calls
        )
        for name, second in jobs - self.jobs:
            if jobs[name, second] > 1:
                self.world.violates("occurrence", f"{name} has two jobs for second {second}")
            if second > now or not any(
                second % every == 0 and second > since for every, since in self.rules(name)
            ):
                self.world.violates("early", f"{name} has a job for second {second}")
        self.jobs = jobs

    def rules(self, name):
        """Return the intervals that may make jobs now, each with the second from which it counts."""
        if name == "moved":
            return list(self.known.items())
        if name != "operated":
            return [(EVERY[name], min(self.known.values()))]
        every = OVERRIDE if self.operated["override"] else EVERY[name]
        return [] if self.operated["paused"] else [(every, self.operated_at)]

    def ended(self, call, ended): ...

    def finish(self):
        for name in EVERY:
            rules = [(EVERY[name], 0)] if name == "moved" else self.rules(name)
            start = {"operated": self.settled_at, "moved": HORIZON + 8 if OLD in self.known else 0}.get(
                name, 0
            )
            for every, _ in rules:
                for second in range(0, int(END) - 5, every):
                    if second > max(start, self.born[name]) and not self.jobs[name, second]:
                        self.world.violates("punctual", f"{name} has no job for second {second}")


def _run_random_operator_action(world, number, draw):
    operator, kind = Actor(world, f"operator{number}", []), draw.pick(("paused", "override"))
    operator.value, operator.began = draw.chance(0.5), world.clock.seconds

    def work(_):
        for row in store.read_rows(store.by_ids(["code:operated"], using=ALIAS)):
            if kind == "paused":
                operate.set_paused(row, operator.value, actor="", using=ALIAS)
            else:
                rule = parse_rule(timedelta(seconds=OVERRIDE)) if operator.value else None
                operate.override(row, rule, actor="", using=ALIAS)

    operator.call(kind, work, lambda _: None)


def run(plan, database):
    """Carry out a plan, and return the world."""
    world = World(plan, database)
    world.oracles = ScheduleOracles(world)
    database.reset(world.clock)
    draw = world.streams.of("schedules")
    for host in range(draw.among(1, 3)):
        world.at(draw.between(0, 6), partial(SimulatedScheduler, world, host, 0))
    for number in range(6):
        world.at(draw.between(0, HORIZON), partial(_run_random_operator_action, world, number, draw))
    if world.faults.happens("outage", 0):
        start = draw.among(0, 24) * SECOND
        world.outages.append((start, start + 8 * SECOND))
    with database.patched():
        world.run()
    if world.violation is None:
        world.oracles.finish()
    return world
