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
    _flush_telemetry()  # otherwise every runner would send the same buffered events
    gc.collect()
    end = clock.monotonic() + LOCK_WAIT_SECONDS
    try:
        while not (template := _spawn_fork_server(run, line)).wait_until_ready():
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
        "action=template_started pid=%s threads=%s", template.pid, ",".join(other_thread_names()) or "none"
    )
    return template


def _spawn_fork_server(
    run: Callable[[InheritedResources], object], line: SupervisorChannel | None
) -> ForkServer:
    worker = os.getpid()
    _flush_streams()
    # Keep a reference: freeing another thread's connection in the child might end its session on the server.
    _kept = connections_of_all_threads()
    locks = LockSnapshot() if other_thread_names() else None
    gc.freeze()  # a garbage collection would write to every object, and so copy every memory page

    def serve(end: socket.socket) -> None:
        if locks is not None and locks.any_is_held():
            return
        _flush_streams()  # stream locks can't be inspected: if one is held, hang here and not in a runner
        # As with a runner, only the worker may stop this process.
        with signals.handling_stop_signals(lambda *_: None):
            os.setsid()
            os.dup2(devnull := os.open(os.devnull, os.O_RDWR), 0)
            if devnull:
                os.close(devnull)
            if line is not None:
                line.close()
            _ForkServerLoop(worker, end, run).serve()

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
    def __init__(self, worker: int, end: socket.socket, run: Callable[[InheritedResources], object]) -> None:
        self._worker_pid, self._socket, self._run = worker, end, run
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
        """Return a runner's index, reply pipe and descriptors; an empty list if the socket is closed."""
        try:
            data, files, _, _ = socket.recv_fds(
                self._socket, INT_MESSAGE.size, len(InheritedResources._fields)
            )
        except ConnectionError:
            return []
        for descriptor in files:
            os.set_inheritable(descriptor, False)
        return [*INT_MESSAGE.unpack(data), *files] if files else []

    def _fork_runner(self, index: int, answers: int, *files: int) -> None:
        setsid_reader, setsid_writer = os.pipe()
        own = InheritedResources(__version__, self._worker_pid, *files)._replace(number=index)
        arguments = own, [setsid_reader, setsid_writer, answers]
        runner = multiprocessing.get_context("fork").Process(target=self._become_runner, args=arguments)
        try:
            runner.start()
        except OSError as error:
            _write_reply(answers, -(error.errno or 1))
            os.close(answers)
        finally:
            for descriptor in (setsid_writer, *files):
                os.close(descriptor)
        if runner.pid is not None:
            # Wait until the runner has its own session. The worker may kill that as soon as it has the pid.
            os.read(setsid_reader, 1)
            _write_reply(answers, runner.pid)
            self._runners[runner] = answers
        os.close(setsid_reader)

    def _become_runner(self, own: InheritedResources, pipes: list[int]) -> None:
        os.setsid()
        signal.set_wakeup_fd(self._previous_wakeup_fd)
        signal.signal(signal.SIGCHLD, self._previous_sigchld or signal.SIG_DFL)
        self._socket.close()
        for descriptor in (*pipes, self._wakeup_reader, self._wakeup_writer, *self._runners.values()):
            os.close(descriptor)
        # An inherited ``atexit`` function might delete a folder, or end a subprocess, that all runners use.
        termination.clear_atexit_functions()
        atexit.register(logging.shutdown)
        atexit.register(_flush_telemetry)
        multiprocessing.set_start_method(self._start_method, force=True)  # a handler may choose its own
        if (numpy := sys.modules.get("numpy.random")) is not None:
            numpy.seed()  # Python reseeds only its own ``random`` after a fork
        self._run(own)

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
