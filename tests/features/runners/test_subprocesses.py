"""Which of a runner's programs belong to an attempt."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from django_backwave.system import posix_subprocesses as programs
from django_backwave.worker import clock
from tests.support.processes import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has it")


def wait_for_kernel_ticks() -> None:
    """Let several of the kernel's ticks go by."""
    end = clock.monotonic() + 0.1
    wait_until(lambda: clock.monotonic() > end)


def test_any_started_after_finds_only_newer_subprocesses_even_if_the_scan_is_slow(monkeypatch):
    session = programs._session_pids
    monkeypatch.setattr(programs, "_session_pids", lambda leader: wait_for_kernel_ticks() or session(leader))
    sent_at = clock.monotonic()
    command = ["sh", "-c", "sleep 600 & wait"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as runner:
        try:
            wait_until(lambda: len(session(runner.pid)) == 2)
            its_programs = programs.RunnerSubprocesses(runner.pid, tether=runner.stdin.fileno())
            assert its_programs.any_started_after(since=sent_at)

            wait_for_kernel_ticks()
            assert not its_programs.any_started_after(since=clock.monotonic())
        finally:
            os.killpg(runner.pid, signal.SIGKILL)
