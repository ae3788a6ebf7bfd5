"""Processes that repeat the worker's imports start with the environment that the worker started with."""

import signal
import sys

import pytest

from django_backwave import _EARLY_ENVIRONMENT
from django_backwave.worker.processes import environment
from tests.features.runners import support
from tests.support.databases import child_environment
from tests.support.fork_server import MANAGE_PY
from tests.support.processes import Process

SEES = """
@job(process=True)
def sees():
    return [settings.SECRET, os.environ.get("BACKWAVE_TEST_SECRET"), os.environ["BACKWAVE_TEST_PATH"]]
"""


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.only_on("sqlite")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has it")
@pytest.mark.parametrize("flag", ["--processes=1", "--reload"])
def test_child_processes_start_with_the_environment_from_before_settings_changed_it(tmp_path, flag):
    (tmp_path / "deploy").write_text(SEES)
    given = support.worker_environment(
        tmp_path,
        DJANGO_SETTINGS_MODULE="tests.features.runners.environment_changing_settings",
        BACKWAVE_TEST_SECRET="a=\N{SNOWMAN}",
        BACKWAVE_TEST_PATH="first",
        BACKWAVE_TEST_DEBUG="yes",
    )
    job = support.enqueue("sees")
    # With -P it is a real start, and no fork.
    process = Process(
        [sys.executable, "-P", str(MANAGE_PY), "backwave_worker", flag], child_environment(**given)
    )
    try:
        assert support.wait_for_output(job) == ["a=\N{SNOWMAN}", None, "first:more"]
    finally:
        process.send(signal.SIGTERM)
        process.wait()
        process.end()


@pytest.mark.parametrize("content", [None, b"", b"celery: worker\0\0\0"], ids=["missing", "empty", "a title"])
def test_starting_environment_falls_back_to_the_import_time_copy_without_procfs(
    tmp_path, monkeypatch, content
):
    monkeypatch.setattr("django_backwave.system.posix._ENVIRONMENT", tmp_path / "environ")
    monkeypatch.setenv("BACKWAVE_TEST_LATER", "yes")
    if content is not None:
        (tmp_path / "environ").write_bytes(content)

    found = environment.starting_environment()

    assert found == _EARLY_ENVIRONMENT
    assert "BACKWAVE_TEST_LATER" not in found
