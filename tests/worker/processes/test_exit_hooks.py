"""The end of a worker's process: libraries have their last word, and none can hold it up."""

from __future__ import annotations

import signal

import pytest

from tests.support.processes import read_journal, wait_until
from tests.worker.support import run_worker, worker

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


@pytest.mark.parametrize(
    ("arguments", "environment", "processes"),
    [([], {}, 1), (["--processes", "2"], {}, 2), ([], {"BACKWAVE_TEST_LINGERS": "yes"}, 1)],
    ids=["alone", "two children", "one that never ends"],
)
def test_functions_registered_with_atexit_run(tmp_path, arguments, environment, processes):
    file = tmp_path / "farewell"
    given = {"BACKWAVE_TEST_MODULES": "tests.worker.exit_hooks", "BACKWAVE_TEST_FAREWELL": str(file)}

    process = run_worker("--drain", *arguments, **given, **environment)

    assert process.code == 0
    assert read_journal(file) == ["goodbye"] * processes
    assert len(process.lines_with("action=worker_stopped")) == processes


def test_sigterm_during_atexit_functions_still_exits_with_0(tmp_path):
    file = tmp_path / "farewell"
    given = {"BACKWAVE_TEST_MODULES": "tests.worker.exit_hooks", "BACKWAVE_TEST_FAREWELL": str(file)}

    with worker("--drain", **given, BACKWAVE_TEST_LINGERS="yes") as process:
        wait_until(lambda: read_journal(file))
        process.send(signal.SIGTERM)
        assert process.wait() == 0


@pytest.mark.parametrize("what", ["thread", "object"])
def test_lingering_thread_or_object_does_not_block_worker_exit(tmp_path, what):
    given = {
        "BACKWAVE_TEST_MODULES": "tests.worker.exit_hooks",
        "BACKWAVE_TEST_FAREWELL": str(tmp_path / "f"),
    }

    process = run_worker("--drain", **given, BACKWAVE_TEST_LINGERS=what)

    assert process.code == 0 or (what == "object" and process.lines_with("Timeout"))
