"""Celery's ``solo`` pool: the worker's main thread is its only slot, so that tasks can use signals.

A second thread takes over the main thread's usual duty of watching the worker.
"""

import threading
from collections.abc import Callable
from functools import partial

from django_backwave.client.backend import BackWaveBackend
from django_backwave.features.runners.signal_state import SignalState
from django_backwave.signals import runner_started, runner_stopping
from django_backwave.worker.project.suppress_tracing import untraced_thread
from django_backwave.worker.running.slots import Slots
from django_backwave.worker.worker import CLOSE_TIMEOUT_SECONDS, Worker


def run(worker: Worker, *, leave: Callable[[int], object]) -> int:
    """Run a worker and return its exit code. ``leave`` must exit the process if a handler doesn't return."""
    runner_started.send(BackWaveBackend, index=0)
    code = worker.run(partial(_run_jobs_in_main_thread, worker, leave))
    runner_stopping.send_robust(BackWaveBackend)
    return code


def _run_jobs_in_main_thread(
    worker: Worker, leave: Callable[[int], object], slots: Slots, watch: Callable[[], int]
) -> int:
    code, has_returned = 1, threading.Event()

    def watch_and_end() -> None:
        nonlocal code
        try:
            code = watch()
        finally:
            slots.stop()
            if worker.left_handlers_running or not has_returned.wait(CLOSE_TIMEOUT_SECONDS):
                leave(code)

    watcher = untraced_thread("watcher", watch_and_end)
    watcher.start()
    slots.serve_in_main_thread(SignalState().restore)
    has_returned.set()
    watcher.join()
    return code
