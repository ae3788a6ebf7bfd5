"""A runner's only thread besides the main one. It kills the runner if the worker is dead or frozen."""

import os
import signal
import threading
import time

from django_backwave.client.context import StopSwitch
from django_backwave.features.runners.life import Life
from django_backwave.features.runners.runner import KILL_AFTER
from django_backwave.worker import clock

#: Seconds between two checks.
CHECK_EVERY = 0.25

#: Seconds beyond ``KILL_AFTER`` that the guard leaves to the worker, whose kill also records the stack.
MARGIN = 1.0


class Guard:
    """Keeps a frozen worker's handler from running on after its lease, beside the job's next attempt."""

    def __init__(self, worker: int, *, is_fork: bool) -> None:
        """``worker``: the id of the worker's process, which is not the parent of a forked runner."""
        self._worker, self._life = worker, Life(worker) if is_fork else None
        self.switch: StopSwitch | None = None  # the switch of the attempt that runs

    def start(self) -> None:
        """Start the thread. It blocks all signals, so that they reach the handler's thread."""
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        threading.Thread(target=self._run, name="backwave-guard", daemon=True).start()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _run(self) -> None:
        stopped: StopSwitch | None = None
        since = 0.0
        while os.getppid() == self._worker if self._life is None else not self._life.is_over:
            switch, now = self.switch, clock.monotonic()
            if switch is None or switch.reason is None:
                stopped = None
            elif switch is not stopped:
                stopped, since = switch, now
            elif now - since >= KILL_AFTER + MARGIN:
                break
            time.sleep(CHECK_EVERY)
        os.killpg(os.getpid(), signal.SIGKILL)
