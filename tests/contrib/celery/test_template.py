"""Which workers start a template before their first task."""

from unittest.mock import Mock

import pytest

from django_backwave import job
from django_backwave.client import registry
from django_backwave.core.driver.driver import WorkerOptions
from django_backwave.features.runners.add_on import Runners


@job(queue_name="mail")
def in_a_thread():
    pass


@job(process=True, queue_name="videos")
def apart():
    pass


@pytest.mark.parametrize(
    ("options", "all_fork", "expected"),
    [
        ({}, False, True),
        ({"drain": True}, False, False),
        ({"queues": ("news",)}, False, True),
        ({"queues": ("only_named_by_calls",)}, False, True),
        ({"queues": ("mail", "videos", "mail,videos", "outbox")}, False, False),
        ({"queues": ("videos",)}, True, True),
        ({"queues": ("mail",)}, True, False),
        ({"excluded": frozenset({"celery", "news", "archive"})}, False, False),
    ],
)
def test_it_depends_on_the_queues(tasks, monkeypatch, options, all_fork, expected):
    monkeypatch.setattr(registry, "tasks", lambda: [in_a_thread, apart, registry.resolve("add")])
    pool = Mock(forks=lambda task: all_fork or task.is_celery)

    Runners(Mock(options=WorkerOptions(**options), given={"runners": pool}), Mock()).start()

    pool.start.assert_called_once()
    assert pool.start.call_args.kwargs["template"] is expected
