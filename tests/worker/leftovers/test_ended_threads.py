"""The connections of a handler's ended threads don't pile up in a process that is never idle."""

import gc
from unittest import mock

import pytest

from django_backwave.worker.processes import memory
from tests.worker.leftovers.support import WITH_WORKERS, HeldJob, in_each_place, perform, worker

pytestmark = [*WITH_WORKERS, pytest.mark.only_on("postgres", "mysql")]

#: After its first collection, the worker has no time for another.
SLOW_COLLECTIONS = {"django_backwave.worker.processes.memory.COLLECTION_PAUSE_FACTOR": 10**9}

NO_PAUSE_BETWEEN_COLLECTIONS = {"django_backwave.worker.processes.memory.COLLECTION_PAUSE_FACTOR": 0}


def growth_of_sessions(tmp_path, place, overrides):
    """Return by how much the sessions grow while jobs leave 48 connections behind in a busy worker."""
    with worker(overrides=overrides):
        held = HeldJob(tmp_path / "held")
        sessions = [perform("query_in_thread_pool", place=place) for _ in range(12)]
        held.finish()
    return max(sessions) - sessions[0]


@in_each_place
def test_busy_worker_closes_the_connections_of_ended_threads(place, tmp_path):
    assert growth_of_sessions(tmp_path, place, NO_PAUSE_BETWEEN_COLLECTIONS) <= 12


def test_slow_garbage_collections_do_not_let_connections_fill_the_server(tmp_path):
    assert growth_of_sessions(tmp_path, "thread", SLOW_COLLECTIONS) <= 28


@in_each_place
def test_handler_still_reads_from_a_cursor_that_an_ended_thread_has_opened(place):
    with worker():
        assert perform("read_cursor_of_ended_thread", place=place) == 7


def test_collections_take_at_most_a_twentieth_of_the_time(monkeypatch):
    now = [100.0]
    monkeypatch.setattr(memory, "_next_collection_at", 0.0)
    monkeypatch.setattr(memory, "clock", mock.Mock(monotonic=lambda: now[0]))
    monkeypatch.setattr(gc, "collect", lambda: now.append(now.pop() + 1))
    assert memory.collect_garbage()

    now[0] = 119.0
    assert not memory.collect_garbage()
    now[0] = 120.0
    assert memory.collect_garbage()


@pytest.mark.parametrize(("name", "answer"), [("isenabled", False), ("get_threshold", (0, 10, 10))])
def test_nothing_is_collected_if_the_project_has_disabled_the_collector(name, answer, monkeypatch):
    monkeypatch.setattr(gc, name, lambda: answer)

    assert not memory.collect_garbage(is_urgent=True)
