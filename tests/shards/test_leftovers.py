"""A worker warns of what its settings leave out in other databases."""

import threading
from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.utils import timezone

from django_backwave import mistakes, on_shard, schedules
from django_backwave.features.leftovers import add_on
from django_backwave.features.schedules import declared as declarations
from django_backwave.models import Schedule
from tests.monitoring.why.support import serve
from tests.shards.jobs import where
from tests.shards.support import SHARDED

pytestmark = [*SHARDED, pytest.mark.rest, pytest.mark.extra_on("postgres", "mysql")]


@pytest.fixture
def look(monkeypatch):
    """Return a function that lets a worker's thread look, and returns the kinds of its warnings."""
    monkeypatch.setattr(add_on, "WAITS", (0.0,))

    def run(using="default", declared=()):
        mistakes.logged.clear()
        serve("me", using=using, now=None, schedules=list(declared))
        add_on.Leftovers(SimpleNamespace(using=using, name="me", exited=threading.Event()), None).start()
        for thread in threading.enumerate():
            if thread.name == "backwave-leftovers":
                thread.join(90)
        return [(kind, about) for kind, _, about in mistakes.logged]

    return run


def test_an_unlisted_shard_with_unfinished_jobs(look, settings):
    where.using(database="us").enqueue()
    where.using(database="asia").enqueue().cancel()
    assert look() == []

    settings.BACKWAVE = {"SHARDS": ["eu"]}
    assert look() == [("unwatched_jobs", "us")]

    serve("old", using="us", now=None, schedules=[])
    assert look() == []


def test_a_replica_is_no_unlisted_shard(look, settings):
    where.using(database="us").enqueue()
    serve("me", using="us", now=timezone.now() - timedelta(hours=1), schedules=[])
    settings.BACKWAVE = {}

    assert look() == []


def test_shards_that_only_a_router_knows(look, settings):
    serve("of-us", using="us", now=None, schedules=[])
    serve("of-an-outbox", using="eu", now=None)
    assert look() == []

    settings.BACKWAVE = {}
    assert look() == [("unlisted_shards", "us")]


@pytest.mark.parametrize("change", [schedules.pause, lambda name: schedules.override(name, "0 3 * * *")])
def test_a_schedule_that_has_left_its_pause_behind(look, settings, monkeypatch, change):
    monkeypatch.setattr(declarations, "_declared", {})
    monkeypatch.setattr(declarations, "_origin", lambda: declarations.Origin("shop", None, at_startup=True))
    made = declarations.schedule(where, "0 4 * * *")
    change(made.name)
    assert Schedule.objects.using("default").exists()

    settings.BACKWAVE = settings.BACKWAVE | {"DATABASE": "eu"}
    assert look("eu", [made.id]) == [("moved_schedule", made.id)]

    with on_shard("eu"):
        change(made.name)
    assert look("eu", [made.id]) == []
