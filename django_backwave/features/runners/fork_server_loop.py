"""The template's start and its loop: it forks a runner whenever the worker asks, and tells its exit code.

It starts no thread, keeps no connection, and runs no job. It forks through ``multiprocessing``, because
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
from django_backwave.features.runners.fork_safety import Locks, other_threads
from django_backwave.features.runners.fork_server import ANSWER, Template
from django_backwave.features.runners.runner import Inheritance
from django_backwave.logs import get_logger
from django_backwave.worker import clock
from django_backwave.worker.database.connections import of_all_threads
from django_backwave.worker.processes import signals, termination
from django_backwave.worker.processes.child import Line

logger = get_logger("worker")

#: Seconds for which the worker waits for a moment at which the project's threads hold no lock.
UNLOCKED_WITHIN = 5.0


def start(run: Callable[[Inheritance], object], line: Line | None) -> Template | None:
    """Fork the template, before the worker starts a thread. Each runner calls ``run``.

    A lock that is held at that moment would stay so in every runner. Rather than that, there is no template.
    """
    hooks.around()
    connections.close_all()
    close_caches()
    _flush_trackers()  # or each runner would send the same events
    gc.collect()
    end = clock.monotonic() + UNLOCKED_WITHIN
    try:
        while not (template := _fork_template(run, line)).becomes_ready():
            if clock.monotonic() >= end:
                threads = ",".join(other_threads()) or "none"
                logger.info(
                    "action=no_template threads=%s: a lock stays held, so runners are not forked", threads
                )
                return None
            time.sleep(0.02)
    except OSError as error:
        logger.warning("action=no_template: %s, so runners are not forked", error)
        return None
    logger.info(
        "action=template_started pid=%s threads=%s", template.pid, ",".join(other_threads()) or "none"
    )
    return template


def _fork_template(run: Callable[[Inheritance], object], line: Line | None) -> Template:
    worker = os.getpid()
    _flush_streams()
    _kept = of_all_threads()  # if the fork freed another thread's connection, its driver might take leave
    locks = Locks() if other_threads() else None
    gc.freeze()  # a search for garbage would write to every object, and so copy every page

    def serve(end: socket.socket) -> None:
        if locks is not None and locks.any_is_held():
            return
        _flush_streams()  # their locks can't be seen: if one is held, this hangs, and no runner does
        with signals.caught(lambda *_: None):  # as in a runner, only the worker decides when it stops
            os.setsid()
            os.dup2(nothing := os.open(os.devnull, os.O_RDWR), 0)
            if nothing:
                os.close(nothing)
            if line is not None:
                line.close()
            _Loop(worker, end, run).serve()

    return Template(serve)


def _flush_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):  # it is missing, broken or closed
            stream.flush()


def _flush_trackers() -> None:
    with suppress(Exception):  # it is not imported
        sys.modules["sentry_sdk"].flush()
    for module, kind in (("trace", "tracer"), ("metrics", "meter"), ("_logs", "logger")):
        with suppress(Exception):  # it is not imported, or has no SDK
            getattr(sys.modules[f"opentelemetry.{module}"], f"get_{kind}_provider")().force_flush(2000)


class _Loop:
    def __init__(self, worker: int, end: socket.socket, run: Callable[[Inheritance], object]) -> None:
        self._worker, self._end, self._run = worker, end, run
        self._runners: dict[BaseProcess, int] = {}  # each with the pipe for its exit code
        self._start_method = multiprocessing.get_start_method(allow_none=True)
        self._woken, self._wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._at_child = signal.signal(signal.SIGCHLD, lambda *_: None)
        self._wakeup = signal.set_wakeup_fd(self._wake, warn_on_full_buffer=False)

    def serve(self) -> None:
        events = select.poll()
        events.register(self._end, select.POLLIN)
        events.register(self._woken, select.POLLIN)
        _tell(self._end.fileno(), 0)  # it is ready
        while os.getppid() == self._worker:
            ready = dict(events.poll(1000))
            self._reap()
            if self._end.fileno() in ready:
                if not (request := self._request()):
                    return
                self._fork(*request)

    def _request(self) -> list[int]:
        """Return a runner's index, a pipe for the answers and its files; nothing if the socket is closed."""
        try:
            data, files, _, _ = socket.recv_fds(self._end, ANSWER.size, len(Inheritance._fields))
        except ConnectionError:
            return []
        for descriptor in files:
            os.set_inheritable(descriptor, False)
        return [*ANSWER.unpack(data), *files] if files else []

    def _fork(self, index: int, answers: int, *files: int) -> None:
        in_session, its_end = os.pipe()
        own = Inheritance(__version__, self._worker, *files)._replace(number=index)
        arguments = own, [in_session, its_end, answers]
        runner = multiprocessing.get_context("fork").Process(target=self._as_runner, args=arguments)
        try:
            runner.start()
        except OSError as error:
            _tell(answers, -(error.errno or 1))
            os.close(answers)
        finally:
            for descriptor in (its_end, *files):
                os.close(descriptor)
        if runner.pid is not None:
            os.read(in_session, 1)  # the worker may kill its session as soon as it has the id
            _tell(answers, runner.pid)
            self._runners[runner] = answers
        os.close(in_session)

    def _as_runner(self, own: Inheritance, pipes: list[int]) -> None:
        os.setsid()
        signal.set_wakeup_fd(self._wakeup)
        signal.signal(signal.SIGCHLD, self._at_child or signal.SIG_DFL)
        self._end.close()
        for descriptor in (*pipes, self._woken, self._wake, *self._runners.values()):
            os.close(descriptor)
        # What the imports have left for the exit may delete a folder, or end a program, that all runners use.
        termination.forget_exit_functions()
        atexit.register(logging.shutdown)
        atexit.register(_flush_trackers)
        multiprocessing.set_start_method(self._start_method, force=True)  # a handler may choose its own
        if (numpy := sys.modules.get("numpy.random")) is not None:
            numpy.seed()  # Python does that for ``random``
        self._run(own)

    def _reap(self) -> None:
        with suppress(BlockingIOError):
            os.read(self._woken, 4096)
        for runner in list(self._runners):
            if (code := runner.exitcode) is not None:
                _tell(self._runners[runner], code)
                os.close(self._runners.pop(runner))
                runner.close()


def _tell(pipe: int, number: int) -> None:
    with suppress(BrokenPipeError):
        os.write(pipe, ANSWER.pack(number))
