"""Sends the mails of log handlers from a thread of their own, so that nothing else waits for a mail server.

A handler such as Django's ``AdminEmailHandler`` still writes its mail where the record is logged, so only
text waits here, and no traceback. Mails go out one by one. If that would take too much memory, or more time
than the exit has, all waiting mails go out as one.

A runner has no sender, because it may be killed or crash right after a job has logged why.
"""

import logging
import math
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import copy_context
from copy import copy
from functools import cache
from typing import Any, NamedTuple

from django.core.mail import EmailMessage, EmailMultiAlternatives
from django.db import connections

from django_backwave import system
from django_backwave.base.error_mails import suppress_mail
from django_backwave.logs import get_logger, quote_if_needed
from django_backwave.worker import clock
from django_backwave.worker.project.startup_context import StartupContext
from django_backwave.worker.project.suppress_tracing import untraced_thread
from django_backwave.worker.reporting.dropped_reports import LAST_WRITE_SECONDS, call_with_timeout
from django_backwave.worker.reporting.reporter import EXIT_CHECK_SECONDS, counts_as_hung

logger = get_logger("worker")

#: Once this many characters wait, they go out as one mail. At twice as many, further mails are given up.
MERGE_AT_CHARACTERS = 16_000_000

#: A merged mail has all subjects, but only this much of the texts, because servers refuse large mails.
MAX_MERGED_CHARACTERS = 2_000_000

#: A subject is cut to this length in a merged mail and in the log.
MAX_SUBJECT_LENGTH = 300

#: The most time that mails get at an exit, and the time that they get even if the time to stop is over.
MAX_EXIT_SECONDS = 25.0
MIN_EXIT_SECONDS = 1.0

_UNSENT_LINE = "action=mail_unsent subject=%s: %s"
_EXIT_REASON = "the process exits"


class _ThreadState(threading.local):
    is_in_log_handler = False  # set by the wrapper of ``Logger.callHandlers``
    is_muted = False  # mails about the trouble with mails would never end


this_thread = _ThreadState()


class _Mail(NamedTuple):
    message: EmailMessage
    send: Callable[..., int]
    arguments: tuple[tuple[Any, ...], dict[str, Any]]
    variables: StartupContext  # a whole context would hold a job's objects, and its transaction's guard

    @property
    def subject(self) -> str:
        return str(self.message.subject)[:MAX_SUBJECT_LENGTH]

    @property
    def size(self) -> int:
        """The characters in the mail's texts, with an allowance for the objects that hold them."""
        alternatives = getattr(self.message, "alternatives", ())
        texts = [self.message.subject, self.message.body, *(each[0] for each in alternatives)]
        return 1_000 + sum(len(text) for text in texts)

    @property
    def destination(self) -> str:
        """What mails must have in common to be merged."""
        return repr((self.message.recipients(), self.arguments))


class MailSender:
    """Holds the mails that wait. Its thread runs only while there are some."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # a signal handler or a finalizer may log while it is held
        self._thread: threading.Thread | None = None
        self._unsent: deque[_Mail] = deque()  # begins with those that are being sent
        self._waiting_size = 0
        self._named_count = 0  # of the unsent mails, at the exit
        self._deadline = math.inf
        self._busy_since: float | None = None
        self._logged_hang: float | None = None
        self._is_finished = False

    @contextmanager
    def taking_mails(self) -> Iterator[None]:
        """Take the mails of this process's log handlers during the block. Call ``finish`` before its end."""
        _patch_send()
        _senders.append(self)
        try:
            yield
        finally:
            with suppress(ValueError):  # this is a fork
                _senders.remove(self)

    def take(self, mail: _Mail) -> bool:
        """Queue a mail, or give it up, without waiting. Return False if the caller has to send it."""
        with self._lock:
            if self._is_finished:
                reason = _EXIT_REASON
            elif self._waiting_size >= 2 * MERGE_AT_CHARACTERS:
                reason = "too many mails wait for the mail server"
            elif self._start_thread():
                reason = ""
                self._unsent.append(mail)
                self._waiting_size += mail.size
            else:
                return False
        if reason:
            _log_unsent(mail, reason)
        elif counts_as_hung(since := self._busy_since) and since != self._logged_hang:
            self._logged_hang = since
            _log_without_mail("action=notify_stuck: the mail server does not answer, so error mails wait")
        return True

    def is_done_within(self, seconds: float) -> bool:
        """Wait at most this long for all mails to be sent, and return whether they are."""
        if (thread := self._thread) is not None:
            thread.join(seconds)
        return self._thread is None

    def finish(self, get_deadline: Callable[[], float]) -> None:
        """Wait for the mails until a monotonic time, which is read often. Then log those that are left."""
        start = clock.monotonic()
        while self._thread is not None and not counts_as_hung(self._busy_since):
            self._deadline = max(start + MIN_EXIT_SECONDS, min(start + MAX_EXIT_SECONDS, get_deadline()))
            if self.is_done_within(EXIT_CHECK_SECONDS) or clock.monotonic() >= self._deadline:
                break
        with self._lock:
            self._is_finished = True
        if self._unsent:
            call_with_timeout(self._log_remaining, LAST_WRITE_SECONDS)  # a log handler may hang too
            self.write_remaining_to_stderr()

    def write_remaining_to_stderr(self) -> None:
        """Name the unsent mails without the help of log handlers. Safe in signal handlers."""
        with suppress(OSError):  # standard error is gone
            for mail in self._iterate_unnamed():
                line = _UNSENT_LINE % (quote_if_needed(mail.subject), _EXIT_REASON)
                os.write(2, f"ERROR {line}\n".encode(errors="backslashreplace"))

    def _log_remaining(self) -> None:
        for mail in self._iterate_unnamed():
            _log_unsent(mail, _EXIT_REASON)

    def _iterate_unnamed(self) -> Iterator[_Mail]:
        """Yield the unsent mails that have no line yet. If a line hangs, the next caller gets its mail."""
        mails = list(self._unsent)
        while (index := self._named_count) < len(mails):
            yield mails[index]
            self._named_count = index + 1

    def _start_thread(self) -> bool:
        if self._thread is None:
            thread = untraced_thread("mail-sender", self._send_all)
            try:
                thread.start()
            except RuntimeError:  # jobs have used up the threads that the system allows
                return False
            self._thread = thread
        return True

    def _send_all(self) -> None:
        this_thread.is_muted = True
        mails: list[_Mail] = []
        while mails := self._take_next(sent=len(mails)):
            by_destination: dict[str, list[_Mail]] = {}
            for mail in mails:
                by_destination.setdefault(mail.destination, []).append(mail)
            for group in by_destination.values():
                _send_as_one(group)

    def _take_next(self, *, sent: int) -> list[_Mail]:
        """Forget the mails that were sent, and return the next one, or all. If none, the thread must end."""
        with self._lock:
            now = clock.monotonic()
            last_duration = 0.0 if self._busy_since is None else now - self._busy_since
            if not self._is_finished:
                for _ in range(sent):
                    self._unsent.popleft()
            if self._is_finished or not self._unsent:
                self._thread = self._busy_since = None
                return []
            # Leave time for two more mails, because the server may get slower.
            lacks_time = now + (len(self._unsent) + 2) * last_duration >= self._deadline
            takes_all = lacks_time or self._waiting_size >= MERGE_AT_CHARACTERS
            mails = list(self._unsent) if takes_all else [self._unsent[0]]
            self._waiting_size -= sum(mail.size for mail in mails)
            self._busy_since = now
            return mails


def write_unsent_mails_to_stderr() -> None:
    """Name the mails that wait in this process, because it exits at once. Safe in signal handlers."""
    for sender in _senders:
        sender.write_remaining_to_stderr()


def _send_as_one(mails: Sequence[_Mail]) -> None:
    first = mails[0]
    args, kwargs = first.arguments
    try:
        # One tenant's context must not choose the server for other tenants' texts.
        message, variables = (
            (_merge(mails), StartupContext()) if mails[1:] else (first.message, first.variables)
        )
        count = variables.copy_for_job(copy_context()).run(first.send, message, *args, **kwargs)
        # With ``fail_silently``, which Django's handler uses, only the count shows a failure.
        problem = "the mail backend has not accepted it" if count == 0 else ""
    except BaseException as error:  # SystemExit would end the thread
        problem = f"{type(error).__name__}: {error}"
    with suppress(Exception):
        connections.close_all()  # the mail backend may have run queries
    for mail in mails if problem else ():
        _log_unsent(mail, problem)


def _merge(mails: Sequence[_Mail]) -> EmailMessage:
    subjects = "\n".join(mail.subject for mail in mails)
    texts = "".join(f"\n\n{'=' * 70}\n{mail.subject}\n\n{mail.message.body}" for mail in mails)
    if len(texts) > MAX_MERGED_CHARACTERS:
        texts = f"{texts[:MAX_MERGED_CHARACTERS]}\n\n[The other texts are left out.]"
    merged = copy(mails[0].message)
    merged.subject = _as_encodable(f"{mails[0].subject} (and {len(mails) - 1} more)")
    merged.body = _as_encodable(f"These mails came faster than the server took them:\n\n{subjects}{texts}")
    merged.attachments = []
    if isinstance(merged, EmailMultiAlternatives):
        merged.alternatives = []
    return merged


def _as_encodable(text: str) -> str:
    """Escape lone surrogates, so that one mail's can't make a merged mail fail."""
    return text.encode(errors="backslashreplace").decode()


def _log_unsent(mail: _Mail, reason: str) -> None:
    _log_without_mail(_UNSENT_LINE, mail.subject, reason)


def _log_without_mail(template: str, *values: object) -> None:
    was_muted, this_thread.is_muted = this_thread.is_muted, True
    with suppress(Exception):  # a log handler may fail too
        if logger.isEnabledFor(logging.ERROR):
            record = logger.makeRecord(logger.name, logging.ERROR, __file__, 0, template, values, None)
            suppress_mail(record)  # spares Django the slow work of writing one
            logger.handle(record)
    this_thread.is_muted = was_muted


#: The senders of the workers in this process. Tests may run several in threads.
_senders: list[MailSender] = []


@cache
def _patch_send() -> None:
    """Divert the message and not a handler's method, so that all code of the project's handlers stays put."""
    original = EmailMessage.send

    def send(self: EmailMessage, *args: Any, **kwargs: Any) -> int:
        if this_thread.is_in_log_handler and _senders and self.recipients():
            if this_thread.is_muted:
                return 0
            mail = _Mail(copy(self), original, (args, kwargs), StartupContext.capture(owns_process=True))
            if any(sender.take(mail) for sender in _senders[-1:]):
                return 1
        return original(self, *args, **kwargs)

    EmailMessage.send = send  # type: ignore[method-assign]
    system.at_fork(after_in_child=_senders.clear)  # a fork has no sender's thread
