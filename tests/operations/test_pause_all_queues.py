"""`*` is only a queue's name, and the manual's function pauses all queues."""

import pytest
from django.utils import timezone

from django_backwave import operations
from django_backwave.models import Worker
from django_backwave.operations import PauseResult
from django_backwave.testing import run_jobs
from tests.api.handlers import echo
from tests.docs.code_blocks import DOCS, code_blocks

pytestmark = [pytest.mark.django_db, pytest.mark.extra_on("postgres", "mysql")]


@pytest.mark.parametrize("workers_queues", [None, ["*"]])
def test_pausing_a_star_stops_nothing_and_says_why(caplog, workers_queues):
    now = timezone.now()
    Worker.objects.create(
        name="a", pid=1, started_at=now, seen_at=now, names=[], queues=workers_queues, concurrency=1
    )
    echo.enqueue(1)

    assert operations.pause(queue="*") is PauseResult.PAUSED

    [warning] = caplog.messages
    assert warning.startswith("action=unknown_name kind=queue value=*: it is read as a name, not a pattern.")
    assert len(run_jobs()) == 1


def test_queue_that_is_named_star_gets_no_warning(caplog):
    echo.using(queue_name="*").enqueue(1)

    operations.pause(queue="*")

    assert caplog.messages == []
    assert len(run_jobs()) == 0


def test_manuals_function_pauses_all_queues_and_returns_those_to_resume():
    [code] = [block.code for block in code_blocks(DOCS / "alerts.md") if "def pause_all_queues" in block.code]
    exec(code, example := {})  # noqa: S102 - the code is the manual's
    echo.using(queue_name="idle").enqueue(1)
    run_jobs()
    for queue in ("mail", "mail", "broken"):
        echo.using(queue_name=queue).enqueue(1)
    operations.pause(queue="broken")

    paused = example["pause_all_queues"]("ana")

    assert paused == ["idle", "mail"]
    echo.using(queue_name="idle").enqueue(1)
    assert len(run_jobs()) == 0
    for queue in paused:
        operations.resume(queue=queue)
    assert len(run_jobs()) == 3
