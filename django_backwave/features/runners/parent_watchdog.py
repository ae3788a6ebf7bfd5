"""A runner's only thread besides the main one. It kills the runner if the worker is dead or frozen.

It also tells the worker where the handler is. A signal for that would interrupt the handler's calls.
"""

import faulthandler
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from django_backwave import system
from django_backwave.client.stop_switch import StopSwitch
from django_backwave.features.runners.runner import KILL_AFTER_SECONDS, InheritedResources
from django_backwave.features.runners.shared_memory import SharedPage
from django_backwave.system.linux import ProcessWatch
from django_backwave.worker import clock
from django_backwave.worker.database import keepalives
from django_backwave.worker.running.stack_dump import stack_of_thread

CHECK_INTERVAL_SECONDS = 0.25

#: The watchdog waits this much longer than the worker before it kills a handler that ignores a stop request.
#: The worker should get there first, because it also records the handler's stack.
KILL_MARGIN_SECONDS = 1.0


class ParentWatchdog:
    """Stops a frozen worker's handler from outliving its lease and overlapping the job's next attempt."""

    def __init__(self, inherited: InheritedResources, *, is_fork: bool) -> None:
        self._worker, self._stack = inherited.worker, inherited.stack
        # A forked runner's parent is the fork server, so it must watch the worker by pid, not by getppid().
        self._life = ProcessWatch(self._worker) if is_fork else None
        self._page = SharedPage(inherited.page)
        self._handler_thread = threading.get_ident()
        self.stack_of_slot_thread: Callable[[], str] = str  # shows the handler's ``sync_to_async`` call
        self.switch: StopSwitch | None = None  # the stop switch of the running attempt

    def start(self) -> None:
        """Start the thread. It blocks all signals, so that they reach the handler's thread."""
        mask = system.block_signals(signal.valid_signals())
        threading.Thread(target=self._run, name="backwave-guard", daemon=True).start()
        system.set_signal_mask(mask)

    def _run(self) -> None:
        stopped: StopSwitch | None = None
        since = 0.0
        while not (system.is_orphan(self._worker) if self._life is None else self._life.has_exited):
            # On systems without a signal to request a last stack dump, shared memory carries the request.
            if system.STACK_SIGNAL is None and self._page.is_kill_pending:
                faulthandler.dump_traceback(self._stack)
                break
            switch, now = self.switch, clock.monotonic()
            if switch is None or switch.reason is None:
                stopped = None
            elif switch is not stopped:
                stopped, since = switch, now
            elif now - since >= KILL_AFTER_SECONDS + KILL_MARGIN_SECONDS:
                break
            keepalives.shut_down_unresponsive_sockets()
            if self._page.is_stack_requested:
                with suppress(Exception):  # this thread must outlive any error
                    self._page.write_stack(
                        stack_of_thread(self._handler_thread) + self.stack_of_slot_thread()
                    )
            time.sleep(CHECK_INTERVAL_SECONDS)
        system.kill_self_and_subprocesses()
