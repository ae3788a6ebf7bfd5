"""The cleanup around an application's code, so that the next call finds the thread as the last one did.

The order matters. A stray event loop goes first, because Django hides the thread's connections behind it. The
connections are lent last, because another thread may take them from then on.
"""

import os
from collections.abc import Callable
from contextvars import Context

from django_backwave.core.outcome import Failed, Released
from django_backwave.core.protocol import Report
from django_backwave.worker.database import connect_timeout
from django_backwave.worker.database.reset import Hygiene
from django_backwave.worker.running import forked_children, stray_loops
from django_backwave.worker.running.execution import Execution


class CleanUp:
    """Belongs to one thread. Use ``run`` for an attempt, and a ``with`` block for other code that may query.

    ``restore`` resets what a handler has changed in its process. It is called before connections are checked.
    Without ``lend`` the thread keeps its connections after a block, until it calls ``hygiene.lend``.
    """

    def __init__(self, restore: Callable[[], None] | None = None, *, lend: bool = True) -> None:
        self.hygiene = Hygiene()
        self._restore, self._lends = restore, lend
        self._process = os.getpid()

    def __enter__(self) -> None:
        self.hygiene.before()

    def __exit__(self, *_: object) -> None:
        self.hygiene.after(lend=self._lends)

    def call[T](self, name: str, function: Callable[[], T]) -> T:
        """Call a function on behalf of the handler of this name, which may leave an event loop running."""
        with self:
            try:
                return function()
            finally:
                stray_loops.clear(name)

    def run(self, execution: Execution, context: Context, *, lend: bool = True) -> Report:
        """Run an attempt in a context, or put it off if it gets no connection. Then clean up.

        Without ``lend`` the thread may go on querying, and must call ``hygiene.lend`` when it has finished.
        """
        needed = execution.using if execution.handler.needs_connection else None
        may_begin = self.hygiene.before(needed, execution.job)
        report = context.run(execution.run if may_begin else execution.put_off)
        if (slot := context.get(connect_timeout.slot)) is not None:
            slot.ended += 1
        self.after(execution, report, lend=lend)
        return report

    def after(self, execution: Execution, report: Report, *, lend: bool = True) -> None:
        """Clean up after an attempt. If it went wrong, its connection may be the cause."""
        stray_loops.clear(execution.job.name)  # hooks and on_commit functions run after the handler
        forked_children.exit_if_forked(self._process)
        if self._restore is not None:
            self._restore()
        # Released counts too: an atomic job that gets no connection is put off, and has not failed.
        in_vain = isinstance(report.outcome, Failed | Released)
        self.hygiene.after(failed_on=execution.using if in_vain else None, lend=lend)
