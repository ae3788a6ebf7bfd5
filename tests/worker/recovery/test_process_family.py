"""Which processes count as the subprocesses of a marked one."""

import os
import signal
import subprocess
import sys

import pytest

from django_backwave import system
from tests.support.processes import WAIT_TIMEOUT, is_alive, wait_until
from tests.worker.recovery.support import only_on_linux

pytestmark = [pytest.mark.slow, only_on_linux]

IMPORTS = "import os, subprocess; from django_backwave import system"
MARK = "assert system.mark_process_family()"
START_DAEMON = """
daemon = subprocess.Popen(["/bin/sleep", "600"], env={}, start_new_session=True, stdout=subprocess.DEVNULL)
"""
PRINT_IDS = "print(os.getpid(), daemon.pid)"


def run_python(*statements):
    command = [sys.executable, "-c", "\n".join([IMPORTS, *statements])]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=WAIT_TIMEOUT, check=True).stdout


@pytest.mark.parametrize("order", [(MARK, START_DAEMON), (START_DAEMON, MARK)], ids=["later", "earlier"])
def test_orphan_is_found_until_it_ends(order):
    parent, daemon = map(int, run_python(*order, PRINT_IDS).split())
    try:
        assert system.has_living_descendants(parent)
    finally:
        os.kill(daemon, signal.SIGKILL)
    wait_until(lambda: not is_alive(daemon))

    wait_until(lambda: not system.has_living_descendants(parent))  # a busy host may leave it undecided


def test_two_processes_of_one_user_and_namespace_have_one_scope():
    first, second = (run_python("print(system.mark_process_family())") for _ in range(2))

    assert first == second
    assert os.readlink("/proc/self/ns/pid") in first
