"""The manual's function pauses all queues."""

import pytest

from django_backwave import operations
from django_backwave.testing import run_jobs
from tests.api.handlers import echo
from tests.docs.code_blocks import DOCS, code_blocks

pytestmark = pytest.mark.django_db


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
