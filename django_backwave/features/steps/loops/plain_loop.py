"""``context.each()`` without ``atomic``: reads rows in pages, and records its position after each page."""

import math
import os
from collections import deque
from functools import partial
from typing import Any, NoReturn

from django.db.models import Model

from django_backwave.core.steps import StepRecord
from django_backwave.features.steps.loop_position import LoopRows, RowKey
from django_backwave.features.steps.loop_replay import InterruptedPage
from django_backwave.features.steps.loops.row_loop import RowLoop

#: A page is used for this long. That bounds its rows' age, and what a crash repeats.
PAGE_SECONDS = 1.0


class PlainLoop(RowLoop):
    """Calls the function for each row, outside any transaction."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._pid = os.getpid()
        self._page: deque[tuple[RowKey, Model]] = deque()  # the rows that are read, and not yet finished
        self._page_size = self._batch_size
        self._page_expires_at = -math.inf
        self._singly_until = 0  # rows are recorded one by one until this many are done
        self._deferred_error: BaseException | None = None  # raised once the rows before it are recorded

    def _prepare_to_resume(self, step: StepRecord) -> None:
        # Unless the loop has paused by itself, record the first rows one by one. A row that crashes again
        # then can't make the rows before it run again.
        if step.detail.get("paused_in") != self._attempt.job.start_number - 1:
            self._singly_until = self._position.done + self._batch_size
            self._restore_page_after_replay(step)

    def _advance(self, step: StepRecord) -> StepRecord:
        step = self._record(self._run_page, step, atomic=False)
        if self._deferred_error is not None and not step.done:
            step = self._record(partial(self._raise_row_error, self._deferred_error), step, atomic=False)
        return step

    def _run_page(self, step: StepRecord) -> StepRecord:
        if not self._page or self._attempt.monotonic() >= self._page_expires_at:
            self._read_page(step)
        if not self._page:
            return self._with_empty_page(step)
        keys = self._call_for_rows()
        if self._deferred_error is None and self._must_pause():
            step = step.with_detail(paused_in=self._attempt.job.start_number)
        return self._with_position(step, after=keys[-1], finished=len(keys))

    def _read_page(self, step: StepRecord) -> None:
        read_at = self._attempt.monotonic()
        # Don't read many more rows than the last page had time for.
        fitting_size = max(1, self._page_size - len(self._page))
        self._page_size = min(self._batch_size, 2 * fitting_size)
        page = self._source.read_page(step, after=self._position.after, size=self._page_size)
        self._page = deque(page.items())
        # A slow query earns a longer use, or the loop would spend most of its time reading.
        now = self._attempt.monotonic()
        seconds = max(PAGE_SECONDS, now - read_at)
        self._page_expires_at = min(now + seconds, self._pause_at, self._latest_start_before_timeout())

    def _call_for_rows(self) -> list[RowKey]:
        """Call the function for at least one row, and return the keys of the rows that it has finished."""
        finished: list[RowKey] = []
        is_single = self._interrupts_for_test or self._position.done < self._singly_until
        while self._page:
            key, row = self._page[0]
            try:
                self._call([key], row)
            except BaseException as error:
                if not finished or os.getpid() != self._pid:
                    raise
                self._deferred_error = error
                break
            self._page.popleft()
            finished.append(key)
            if is_single or self._attempt.monotonic() >= self._page_expires_at or self._is_asked_to_stop():
                break
        return finished

    def _raise_row_error(self, error: BaseException, _step: StepRecord) -> NoReturn:
        self._state.current_rows = LoopRows(self._pager.model, [self._page[0][0]])
        raise error

    def _pause_for_replay(self, step: StepRecord) -> NoReturn:
        if self._page:
            seconds_left = self._page_expires_at - self._attempt.monotonic()
            page = InterruptedPage(list(self._page), self._pager.describe_query(), seconds_left)
            self._state.interrupted_pages[self._attempt.job.job_id, step.name] = page
        self._pause()

    def _restore_page_after_replay(self, step: StepRecord) -> None:
        """Continue with the kept page, unless the handler has built another query, which a test must show."""
        page = self._state.interrupted_pages.pop((self._attempt.job.job_id, step.name), None)
        if page is not None and page.query == self._pager.describe_query():
            self._page = deque(page.rows)
            self._page_expires_at = self._attempt.monotonic() + page.seconds_left
            self._singly_until = self._position.done + len(page.rows)
