"""A job that leaves `sys.stdout` or `sys.stderr` closed doesn't fail the jobs that print after it."""

import io
import os
import sys

import pytest

from django_backwave import job
from django_backwave.testing import run_jobs
from django_backwave.worker.leftovers.streams import StandardStreams
from tests.worker.leftovers.support import WITH_WORKERS, HeldJob, in_each_place, perform, worker

pytestmark = [*WITH_WORKERS]


@in_each_place
def test_closed_streams_are_replaced_before_the_next_job(place):
    with worker() as process:
        for name in ("stdout", "stderr", "stdout"):
            perform("leave_stream_closed", name, place=place)
            perform("print_line", name, f"a line on {name}", place=place)

        process.wait_for("a line on stderr")
        assert len(process.lines_with("action=stream_restored", "sys.stdout")) == 1


def test_job_prints_after_two_redirects_have_overlapped(tmp_path):
    with worker():
        first = HeldJob(tmp_path / "first", "redirect_until_go_file")
        second = HeldJob(tmp_path / "second", "redirect_until_go_file")
        first.finish()
        second.finish()

        perform("print_line", "stdout")


def test_closed_original_stream_is_reopened_for_jobs_and_for_the_log():
    with worker() as process:
        perform("close_original_stream", "stderr")
        perform("print_line", "stderr", "printed afterwards")

        process.wait_for("printed afterwards")
        process.wait_for("action=stream_restored", "sys.stderr")
        assert not process.lines_with("Logging error")


def test_running_job_keeps_its_redirect_when_another_job_ends(tmp_path):
    with worker():
        held = HeldJob(tmp_path / "held", "redirect_until_go_file")
        perform("report_process_id")
        held.finish()

    assert (tmp_path / "held.txt").read_text() == "redirected\n"


@in_each_place
def test_stream_that_a_job_has_redirected_on_purpose_stays(place, tmp_path):
    with worker() as process:
        perform("redirect_for_good", tmp_path / "output", place=place)
        perform("print_line", "stdout", place=place)

    assert (tmp_path / "output").read_text() == "printed\n"
    assert not process.lines_with("action=stream_restored")


@pytest.mark.parametrize("stream", [None, object(), io.StringIO()], ids=["none", "any object", "in memory"])
def test_stream_that_is_not_closed_stays_whatever_its_type(stream, monkeypatch):
    streams = StandardStreams()
    monkeypatch.setattr(sys, "stdout", stream)

    streams.restore_closed()

    assert sys.stdout is stream


class StreamProxy(io.TextIOBase):
    """Sends what each job prints to a file of that job."""

    def __init__(self, target):
        self.target = target

    closed = property(lambda self: self.target.closed)

    def fileno(self):
        return self.target.fileno()


@pytest.mark.parametrize("is_installed_at_import", [True, False], ids=["at import", "by a job"])
def test_projects_proxy_stays_after_a_job_has_closed_its_own_target(is_installed_at_import, monkeypatch):
    proxy = StreamProxy(sys.__stdout__)
    monkeypatch.setattr(sys, "stdout", proxy if is_installed_at_import else sys.__stdout__)
    streams = StandardStreams()
    sys.stdout = proxy
    with io.StringIO() as proxy.target:
        pass

    streams.restore_closed()

    assert sys.stdout is proxy


def test_stream_is_not_reopened_on_a_descriptor_that_belongs_to_another_file_now(tmp_path, monkeypatch):
    descriptor = os.open(tmp_path / "output", os.O_WRONLY | os.O_CREAT)
    with open(descriptor, "w", closefd=False) as original:
        monkeypatch.setattr(sys, "stdout", original)
        streams = StandardStreams()
    with (tmp_path / "other").open("w") as other:
        os.dup2(other.fileno(), descriptor)

    streams.restore_closed()

    os.close(descriptor)
    assert sys.stdout is original


@job(name="leftovers.leave_stdout_closed")
def leave_stdout_closed():
    with io.StringIO() as sys.stdout:
        pass


def test_run_jobs_repairs_nothing(monkeypatch):
    monkeypatch.setattr(sys, "stdout", sys.stdout)
    leave_stdout_closed.enqueue()

    run_jobs()

    assert sys.stdout.closed
