"""The parts of a runner that need no worker: the socket, the shared page, the check, and `run_jobs()`."""

from __future__ import annotations

import os
import socket
import sys
import tempfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from django_backwave import job
from django_backwave.client.notes import Progress
from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core.outcome import Succeeded
from django_backwave.core.protocol import StopReason
from django_backwave.features.runners import batches, messages, runner, shared_memory
from django_backwave.features.runners.parent_execution import ParentExecution
from django_backwave.testing import run_jobs
from django_backwave.worker import clock
from tests.support.factories import claimed_job

pytestmark = pytest.mark.repeat_on("postgres", "mysql")


@job(process=True, max_memory=1)
def own_pid():
    return os.getpid()


@pytest.fixture
def page():
    with tempfile.TemporaryFile() as file:
        file.truncate(shared_memory.PAGE_BYTES)
        page = shared_memory.SharedPage(file.fileno())
    yield page
    page.close()


def test_channel_receive_does_not_block_on_a_partial_message():
    near, far = socket.socketpair()
    with near, far:
        message = messages.Committing(Succeeded("1"))
        messages.Channel(far).send(message)
        data, channel = near.recv(4096), messages.Channel(near)

        far.sendall(data + data[:-1])
        assert [channel.receive(0), channel.receive(0), channel.closed] == [message, None, False]
        far.close()
        assert [channel.receive(None), channel.closed] == [None, True]


@pytest.mark.django_db
def test_shared_memory_progress_is_visible_only_to_the_same_attempt(page):
    first = claimed_job()
    longest = Progress(0.1, 2**53 - 1, "\N{GRINNING FACE}" * 200)
    assert page.read_progress(first) is None

    page.write_progress(first, longest)

    assert page.read_progress(first) == longest
    assert page.read_progress(first._replace(attempt=first.attempt + 1)) is None


def test_shared_memory_stop_switch_mirrors_the_worker_until_detached(page):
    theirs, ours = (
        StopSwitch(lease_ends=0.0, clock=clock.monotonic),
        shared_memory.SharedMemoryStopSwitch(page),
    )
    page.write_stop_switch(theirs)
    assert shared_memory.SharedMemoryStopSwitch(page).reason is StopReason.LEASE_LOST

    theirs.extend_lease(clock.monotonic() + 3600)
    theirs.request_stop(StopReason.TIMEOUT)
    page.write_stop_switch(theirs)
    assert ours.reason is StopReason.TIMEOUT

    ours.detach()
    theirs.request_stop(StopReason.CANCEL)
    page.write_stop_switch(theirs)
    assert not ours.cancel_requested


def test_runner_sees_a_lease_as_lost_that_the_worker_has_given_up_and_then_renewed(page):
    theirs = StopSwitch(lease_ends=0.0, clock=clock.monotonic)
    assert theirs.lease_lost
    theirs.extend_lease(clock.monotonic() + 3600)

    page.write_stop_switch(theirs)

    assert shared_memory.SharedMemoryStopSwitch(page).lease_lost


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_hundreds_of_kills_leave_no_file_open_and_no_zombie():
    launch = runner.LaunchConfig(["sleep", "600"], dict(os.environ), None)
    before = len(list(Path("/proc/self/fd").iterdir()))

    killed = []
    for _ in range(200):
        killed.append(each := runner.Runner(launch))
        assert os.getsid(each.pid) == each.pid  # out of reach of Ctrl-C
        each.kill()
        each.close()

    assert len(list(Path("/proc/self/fd").iterdir())) <= before
    assert not any(Path(f"/proc/{each.pid}").exists() for each in killed)


def test_runner_exits_if_it_is_not_a_direct_child_of_its_worker(monkeypatch):
    monkeypatch.setenv(runner.RUNNER_ENV_VAR, f"{runner.__version__} {os.getppid() + 1} 3 4 5 6 7")

    with pytest.raises(SystemExit, match="not its worker's own child"):
        runner.InheritedResources.pop_from_environment()


def test_a_runner_refuses_a_worker_of_another_version(monkeypatch):
    monkeypatch.setenv(runner.RUNNER_ENV_VAR, "0.0.1 whatever it says")

    with pytest.raises(SystemExit, match=r"The worker runs django_backwave 0\.0\.1"):
        runner.InheritedResources.pop_from_environment()


@pytest.mark.django_db
def test_run_jobs_runs_the_handler_in_the_tests_process():
    own_pid.enqueue()

    assert [run.result.output for run in run_jobs()] == [os.getpid()]


@pytest.mark.parametrize(("lease_ends", "may_follow"), [(59.0, False), (60.0, True), (61.0, True)])
def test_no_job_joins_a_batch_whose_first_lease_outlasts_its_own(lease_ends, may_follow):
    def attempt(lease_ends):
        switch = StopSwitch(lease_ends=lease_ends, clock=lambda: 0.0)
        return Mock(ParentExecution, switch=switch, can_batch=True, may_use_fork=True, job=Mock(payload="{}"))

    assert batches._can_join_batch(attempt(60.0), Mock(), attempt(lease_ends)) is may_follow
