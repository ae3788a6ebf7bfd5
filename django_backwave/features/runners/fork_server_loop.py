"""The fork server's startup and main loop: it forks runners on request, and reports their exit codes.

The server starts no thread, keeps no connection, and runs no job. It forks through ``multiprocessing``:
Celery and kombu drop their inherited connections in that module's hooks, which ``os.fork()`` doesn't run.
"""

import atexit
import gc
import logging
import multiprocessing
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.process import BaseProcess

from django.core.cache import close_caches
from django.db import connections

from django_backwave import __version__
from django_backwave.client import hooks
from django_backwave.features.runners.fork_safety import LockSnapshot, other_thread_names
from django_backwave.features.runners.fork_server import INT_MESSAGE, ForkServer
from django_backwave.features.runners.runner import InheritedResources
from django_backwave.logs import get_logger
from django_backwave.worker import clock
from django_backwave.worker.database.connections import connections_of_all_threads
from django_backwave.worker.processes import signals, termination
from django_backwave.worker.processes.child import SupervisorChannel

logger = get_logger("worker")

#: How long the worker keeps trying to fork at a moment when none of the project's threads holds a lock.
LOCK_WAIT_SECONDS = 5.0


def start(run: Callable[[InheritedResources], object], line: SupervisorChannel | None) -> ForkServer | None:
    """Start the fork server. Call this before the worker starts any thread. Each runner will call ``run``.

    A lock that is held during the fork would stay held in every runner. If there is no moment without a held
    lock, or the fork fails, return None: the worker then has no fork server.
    """
    hooks.around_hooks()
    connections.close_all()
    close_caches()
    _flush_telemetry()  # otherwise each forked runner would inherit the buffered events, and send them again
    gc.collect()
    end = clock.monotonic() + LOCK_WAIT_SECONDS
    try:
        while not (server := _spawn_fork_server(run, line)).wait_until_ready():
            if clock.monotonic() >= end:
                threads = ",".join(other_thread_names()) or "none"
                logger.info(
                    "action=no_template threads=%s: a lock stays held, so runners are not forked", threads
                )
                return None
            time.sleep(0.02)
    except OSError as error:
        logger.warning("action=no_template: %s, so runners are not forked", error)
        return None
    logger.info(
        "action=template_started pid=%s threads=%s", server.pid, ",".join(other_thread_names()) or "none"
    )
    return server


def _spawn_fork_server(
    run: Callable[[InheritedResources], object], supervisor: SupervisorChannel | None
) -> ForkServer:
    worker = os.getpid()
    _flush_streams()
    # Keep the other threads' connections referenced. If the child garbage-collected one, that could close a
    # database session which the parent still uses.
    _kept = connections_of_all_threads()
    locks = LockSnapshot() if other_thread_names() else None
    # Exclude the existing objects from garbage collection. A collection in a forked child would write to each
    # of them, and so copy all the memory that the child shares with its parent.
    gc.freeze()

    def serve(server_end: socket.socket) -> None:
        if locks is not None and locks.any_is_held():
            return
        # The locks of stdout and stderr can't be inspected, so test them by flushing. If one is held, this
        # process hangs and the worker forks a new one, which is better than a hang in every runner.
        _flush_streams()
        # Ignore SIGTERM and similar signals, because only the worker may stop the fork server.
        with signals.handling_stop_signals(lambda *_: None):
            os.setsid()
            os.dup2(devnull := os.open(os.devnull, os.O_RDWR), 0)
            if devnull:
                os.close(devnull)
            if supervisor is not None:
                supervisor.close()
            _ForkServerLoop(worker, server_end, run).serve()

    return ForkServer(serve)


def _flush_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):  # it is missing, broken or closed
            stream.flush()


def _flush_telemetry() -> None:
    with suppress(Exception):  # Sentry may not be imported
        sys.modules["sentry_sdk"].flush()
    for module, kind in (("trace", "tracer"), ("metrics", "meter"), ("_logs", "logger")):
        with suppress(Exception):  # OpenTelemetry may not be imported, or may have no SDK
            getattr(sys.modules[f"opentelemetry.{module}"], f"get_{kind}_provider")().force_flush(2000)


class _ForkServerLoop:
    def __init__(
        self, worker: int, server_end: socket.socket, run: Callable[[InheritedResources], object]
    ) -> None:
        self._worker_pid, self._socket, self._run = worker, server_end, run
        self._runners: dict[BaseProcess, int] = {}  # runner -> the pipe for its exit code
        self._start_method = multiprocessing.get_start_method(allow_none=True)
        self._wakeup_reader, self._wakeup_writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._previous_sigchld = signal.signal(signal.SIGCHLD, lambda *_: None)
        self._previous_wakeup_fd = signal.set_wakeup_fd(self._wakeup_writer, warn_on_full_buffer=False)

    def serve(self) -> None:
        events = select.poll()
        events.register(self._socket, select.POLLIN)
        events.register(self._wakeup_reader, select.POLLIN)
        _write_reply(self._socket.fileno(), 0)  # tell the worker that the server is ready
        while os.getppid() == self._worker_pid:
            ready = dict(events.poll(1000))
            self._reap_runners()
            if self._socket.fileno() in ready:
                if not (request := self._read_request()):
                    return
                self._fork_runner(*request)

    def _read_request(self) -> list[int]:
        """Read a fork request: the runner's index and file descriptors. Empty if the socket is closed."""
        try:
            data, files, _, _ = socket.recv_fds(
                self._socket, INT_MESSAGE.size, len(InheritedResources._fields)
            )
        except ConnectionError:
            return []
        for descriptor in files:
            os.set_inheritable(descriptor, False)
        return [*INT_MESSAGE.unpack(data), *files] if files else []

    def _fork_runner(self, index: int, reply_pipe: int, *files: int) -> None:
        setsid_reader, setsid_writer = os.pipe()
        inherited = InheritedResources(__version__, self._worker_pid, *files)._replace(number=index)
        arguments = inherited, [setsid_reader, setsid_writer, reply_pipe]
        runner = multiprocessing.get_context("fork").Process(target=self._become_runner, args=arguments)
        try:
            runner.start()
        except OSError as error:
            _write_reply(reply_pipe, -(error.errno or 1))
            os.close(reply_pipe)
        finally:
            for descriptor in (setsid_writer, *files):
                os.close(descriptor)
        if runner.pid is not None:
            # Wait until the runner has called setsid() before reporting its pid. The worker may kill the
            # runner's process group as soon as it has the pid, so that group must exist by then.
            os.read(setsid_reader, 1)
            _write_reply(reply_pipe, runner.pid)
            self._runners[runner] = reply_pipe
        os.close(setsid_reader)

    def _become_runner(self, inherited: InheritedResources, pipes: list[int]) -> None:
        os.setsid()
        signal.set_wakeup_fd(self._previous_wakeup_fd)
        signal.signal(signal.SIGCHLD, self._previous_sigchld or signal.SIG_DFL)
        self._socket.close()
        for descriptor in (*pipes, self._wakeup_reader, self._wakeup_writer, *self._runners.values()):
            os.close(descriptor)
        # Drop the inherited ``atexit`` functions. At this runner's exit, one of them might delete a folder or
        # end a subprocess that the other runners still use.
        termination.clear_atexit_functions()
        atexit.register(logging.shutdown)
        atexit.register(_flush_telemetry)
        # Undo the start method that this fork has set, so that a handler can still call set_start_method().
        multiprocessing.set_start_method(self._start_method, force=True)
        if (numpy := sys.modules.get("numpy.random")) is not None:
            numpy.seed()  # NumPy isn't reseeded after a fork, so all runners would get the same numbers
        self._run(inherited)

    def _reap_runners(self) -> None:
        with suppress(BlockingIOError):
            os.read(self._wakeup_reader, 4096)
        for runner in list(self._runners):
            if (code := runner.exitcode) is not None:
                _write_reply(self._runners[runner], code)
                os.close(self._runners.pop(runner))
                runner.close()


def _write_reply(pipe: int, number: int) -> None:
    with suppress(BrokenPipeError):
        os.write(pipe, INT_MESSAGE.pack(number))
