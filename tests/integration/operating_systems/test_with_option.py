"""The programs of `--with` and the workers start together, and end together."""

import json
import sys
from contextlib import closing
from http.client import HTTPConnection

import pytest
from shop import jobs
from shop.models import Entry

from tests.integration.operating_systems.support import Process, not_on_macos, wait_for_exit, write_script
from tests.support.ports import free_port
from tests.support.processes import WAIT_TIMEOUT, wait_until

either_way = pytest.mark.parametrize("options", [[], ["--reload"]], ids=["plain", "reload"])


def request_order_page(port):
    """Ask for the page, and return the server's process; None if it doesn't listen."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT)) as browser:
        try:
            browser.request("GET", "/")
        except ConnectionRefusedError:
            return None
        return Process(json.load(browser.getresponse())["pid"])


def running_server_and_worker(project, options):
    """Start the site, see the job of a page done, and return the command, the server and the worker."""
    port = free_port()
    project.release("thread")
    jobs.wait_for_release.enqueue("thread")
    command = project.worker(*options, "--with", f"runserver 127.0.0.1:{port}")
    server = wait_until(lambda: request_order_page(port), what="the page")
    wait_until(Entry.objects.filter(what="order").exists)
    return command, server, project.process("thread")


@either_way
def test_ctrl_c_ends_the_server_and_the_worker(project, options):
    command, server, worker = running_server_and_worker(project, options)

    command.stop()

    assert server.has_exited
    assert worker.has_exited
    assert "action=worker_stopped" in command.output
    assert "action=companion" not in command.output
    assert "Traceback" not in command.output


@not_on_macos
@either_way
def test_a_hard_kill_leaves_no_server_and_no_worker(project, options):
    command, server, worker = running_server_and_worker(project, options)

    command.process().kill()

    wait_for_exit(server, worker)


@either_way
def test_a_program_that_ends_stops_the_worker(project, options):
    project.release("thread")
    jobs.wait_for_release.enqueue("thread")
    command = project.worker(*options, "--with", f'"{sys.executable}" watcher.py')
    worker = project.process("thread")

    project.release("watcher")

    assert command.exit_code() == 7
    assert worker.has_exited
    assert "action=companion_ended" in command.output
    assert "action=worker_stopped" in command.output


def test_a_path_keeps_its_spaces_and_backslashes(project):
    script = write_script(project.folder / "build styles")

    command = project.worker("--with", rf""" "{script}" 'new\table' """)

    assert command.exit_code() == 7
    assert r"got new\table" in command.output
