"""Looks into the project's other databases, where a change of ``SHARDS`` or ``DATABASE`` leaves things."""

from contextlib import closing, suppress

from django.db import DEFAULT_DB_ALIAS, connections, router

from django_backwave import conf, mistakes
from django_backwave.core.states import UNFINISHED
from django_backwave.models import Action, Job, Schedule, Worker
from django_backwave.store.database.aliases import watched
from django_backwave.store.reads.monitor import live_workers
from django_backwave.worker.add_on import AddOn
from django_backwave.worker.untraced import own_thread

#: Seconds before each look: until all workers have started, and until a deploy's old ones have stopped.
WAITS = (60.0, 840.0)


class Leftovers(AddOn):
    """Has a thread that no watchdog minds, because another database may never answer."""

    def start(self) -> None:
        """Like ``makemigrations``, connect to further aliases only if routers say where tables are."""
        if others := {*(connections if router.routers else [DEFAULT_DB_ALIAS])} - {self.runtime.using}:
            own_thread("leftovers", lambda: self._look(others, self.runtime.using)).start()

    def _look(self, aliases: set[str], using: str) -> None:
        for seconds in WAITS:
            for alias in () if self.runtime.exited.wait(seconds) else aliases:
                with suppress(Exception), closing(connections[alias]), closing(connections[using]):
                    look_into(alias, worker=self.runtime.name, using=using)  # it may lack our tables


def look_into(alias: str, *, worker: str, using: str) -> None:
    """Log what another database has that this worker's settings don't account for."""
    own = Worker.objects.using(using).get(name=worker).schedules  # None in a drain, and in an outbox
    is_same = Worker.objects.using(alias).filter(name=worker)  # as in a replica, or past a pooler
    if own is None or not router.allow_migrate_model(alias, Job) or is_same.exists():
        return
    workers = live_workers(using=alias)
    if any(each.schedules is not None for each in workers) and not (conf.shards() or conf.value("DATABASE")):
        text = (
            f"A router sends jobs to both {using!r} and {alias!r}. Declared schedules fire in both, and "
            'enqueues, results and monitoring may miss a shard. List the shards in BACKWAVE["SHARDS"].'
        )
        mistakes.log("unlisted_shards", "", text, about=alias)
    names = Job.objects.using(alias).filter(state__in=UNFINISHED).values_list("name", flat=True)
    for name in () if workers or alias in watched() else names[:1]:
        text = (
            f"The database {alias!r} has unfinished jobs, such as one of {name}, but no worker and no "
            'monitoring. List it in BACKWAVE["SHARDS"] until they have ended, or cancel them.'
        )
        mistakes.log("unwatched_jobs", name, text, about=alias)
    edited = Schedule.objects.using(alias).exclude(paused_at=None, override=None).values_list("pk", flat=True)
    for id in set(own).difference(*(each.schedules or () for each in workers)).intersection(edited):
        if not Action.objects.using(using).filter(schedule=id).exists():
            text = (
                f"The schedule {id} runs in {using!r}, without the pause or override that it has in "
                f"{alias!r}. Set that again if it is still wanted, and delete its row in {alias!r}."
            )
            mistakes.log("moved_schedule", "", text, about=id)
