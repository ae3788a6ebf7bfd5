"""Makes one click one action, for each of BackWave's buttons and forms.

Django masks the CSRF token anew for each page that it renders. So two requests with the same token, address
and data come from one button on one loaded page. The first request acts, and its answer is stored. The second
waits for that answer and shows it, because a browser drops the first response of a double click.

A second click that lands on the next page has a new token. Only the browser can tell, so ``clicks.js``
cancels that one.
"""

import json
import time
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import suppress
from hashlib import shake_256
from typing import Any, NamedTuple, Self
from uuid import UUID

from django.contrib import messages
from django.db import DatabaseError, InterfaceError, connections
from django.http import HttpRequest, HttpResponseRedirect
from django.utils.crypto import salted_hmac
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeData, mark_safe
from django.utils.translation import gettext as _
from django.views.decorators.debug import sensitive_variables

from django_backwave.base.durations import seconds_between
from django_backwave.base.ids import new_id
from django_backwave.conf import jobs_database
from django_backwave.store import clicks as store
from django_backwave.store.database import clock, errors
from django_backwave.store.database.open_transactions import needs_commit

#: A repeated request belongs to a double click if it comes within this time after the first one's end.
DOUBLE_CLICK_SECONDS = 3.0

#: For how long a repeated request waits for the first one's answer, and how often it polls.
MAX_WAIT_SECONDS = 20.0
POLL_SECONDS = 0.05

#: A URL or a list's action with one of these in its name starts work, so its click never acts twice. Any
#: other button acts again when it is pressed later, as *Pause* after *Resume* and the browser's Back.
_VERBS_THAT_START_WORK = ("enqueue", "requeue", "run_again", "run_now", "send_event")

#: The length of the new id before a stored answer, with which no two answers share a key stream.
_NONCE_LENGTH = 16


class _Message(NamedTuple):
    """A message to the user, in a form that JSON can hold."""

    level: int
    text: str
    is_html: bool = False
    extra_tags: str = ""

    @property
    def content(self) -> str:
        return mark_safe(self.text) if self.is_html else self.text  # noqa: S308 - it was safe when stored


class _Answer(NamedTuple):
    """Where a click has led, what it has said, and the audit log's newest entry at its start and its end.

    The address and the messages may quote a search or a job's key, and erasing that job would miss them. So
    an answer is stored encrypted, with a key that only a request for the same click can compute.
    """

    location: str
    messages: list[_Message]
    action_id_before: int
    action_id_after: int

    def encrypt(self, key: bytes) -> str:
        nonce = new_id().bytes
        return b64encode(nonce + _apply_key_stream(json.dumps(self).encode(), key + nonce)).decode()

    @classmethod
    def decrypt(cls, stored: str, key: bytes) -> Self:
        data = b64decode(stored)
        nonce, encrypted = data[:_NONCE_LENGTH], data[_NONCE_LENGTH:]
        location, said, *action_ids = json.loads(_apply_key_stream(encrypted, key + nonce))
        return cls(location, [_Message(*each) for each in said], *action_ids)


def _apply_key_stream(data: bytes, seed: bytes) -> bytes:
    return bytes(byte ^ mask for byte, mask in zip(data, shake_256(seed).digest(len(data)), strict=True))


def respond_once(request: HttpRequest, view_name: str, call_view: Callable[[], Any]) -> Any:
    """Call a view, unless an earlier request for the same click has acted."""
    (click_id, key), using = _identify_click(request, view_name), jobs_database()
    try:
        response = _begin_or_repeat(request, view_name, click_id, key, using)
    except DatabaseError as error:
        if errors.is_serialization_failure(error) or errors.is_deadlock(error):
            # This request's transaction can't see the other request's answer. The browser's next one will.
            _roll_back_request()  # a subclass's view may have written before it called this one
            return HttpResponseRedirect(request.get_full_path(), preserve_request=True)
        if not errors.lacks_privilege(error):
            raise
    else:
        return response or _call_and_record(request, click_id, key, call_view, using)
    return call_view()  # a project that grants privileges per table may have left out the table of clicks


def _roll_back_request() -> None:
    for connection in connections.all(initialized_only=True):
        if connection.in_atomic_block:
            connection.set_rollback(True)


def _begin_or_repeat(
    request: HttpRequest, view_name: str, click_id: UUID, key: bytes, using: str
) -> HttpResponseRedirect | None:
    """Return None if this request may act, and otherwise the response that an earlier one leaves for it."""
    arrived_at, wait_until = clock.read(using), clock.monotonic() + MAX_WAIT_SECONDS
    while (earlier := store.begin(click_id, using=using)) is not None:
        age = seconds_between(earlier.at, arrived_at)
        if earlier.answer is None:
            if age > MAX_WAIT_SECONDS or clock.monotonic() > wait_until:
                return _report_unfinished_click(request)
            time.sleep(POLL_SECONDS)
            continue
        answer, has_waited = _Answer.decrypt(earlier.answer, key), age < 0
        is_double_click = has_waited or (
            age <= DOUBLE_CLICK_SECONDS
            and not store.is_changed_again(
                request.user.get_username(),
                after_id=answer.action_id_before,
                until_id=answer.action_id_after,
                using=using,
            )
        )
        if is_double_click or _starts_work(request, view_name):
            return _repeat_answer(request, answer, is_double_click=is_double_click)
        store.forget(click_id, finished_at=earlier.at, using=using)
    return None


@sensitive_variables()
def _identify_click(request: HttpRequest, view_name: str) -> tuple[UUID, bytes]:
    """Return the click's id, and the key of its answer."""
    # Salted, because the id is stored, and must not confirm a guess of what was typed.
    sent = ascii((request.user.pk, view_name, request.get_full_path(), sorted(request.POST.lists())))
    digest = salted_hmac("django_backwave.click", sent, algorithm="sha512").digest()
    return UUID(bytes=digest[:16], version=5), digest[16:]  # MariaDB refuses a UUID without a version


def _starts_work(request: HttpRequest, view_name: str) -> bool:
    url_name = request.resolver_match and request.resolver_match.url_name
    names = f"{url_name} {view_name}"
    return any(verb in names for verb in _VERBS_THAT_START_WORK)


def _call_and_record(
    request: HttpRequest, click_id: UUID, key: bytes, call_view: Callable[[], Any], using: str
) -> Any:
    """Call the view. Store its answer if it has acted, and otherwise let the click be sent again."""
    action_id, older_messages = store.newest_action_id(using=using), len(messages.get_messages(request))

    def record(location: str, said: list[_Message]) -> None:
        reports_success = any(each.level == messages.SUCCESS for each in said)
        if reports_success or store.has_acted_since(action_id, request.user.get_username(), using=using):
            answer = _Answer(location, said, action_id, store.newest_action_id(using=using))
            store.finish(click_id, answer.encrypt(key), using=using)
        else:
            store.forget(click_id, using=using)

    location, said = request.get_full_path(), list[_Message]()
    try:
        response = call_view()
    except Exception:
        with suppress(DatabaseError, InterfaceError):
            record(location, said)
        raise
    if response is None or isinstance(response, HttpResponseRedirect):  # None leads an action to its list
        pending = _take_messages(request)
        location, said = response.url if response else location, pending[older_messages:]
        _show_after(request, pending[:older_messages], said)
    if connections[using].needs_rollback:  # the record of the click is undone with the change
        return response
    try:
        record(location, said)
    except DatabaseError, InterfaceError:
        # Without a transaction the view's change is committed already, so the user must get its response.
        if needs_commit(connections[using]):
            raise
    return response


def _repeat_answer(request: HttpRequest, answer: _Answer, *, is_double_click: bool) -> HttpResponseRedirect:
    """Show the first request's messages: as they were for a double click, and otherwise as a quotation."""
    shown = answer.messages
    if not (is_double_click and shown):
        text = format_html(
            _("This form had been sent before, and has not acted again. Its answer was: {answer}")
            if shown
            else _("This form had been sent before, and has not acted again."),
            answer=format_html_join(" ", "{}", ((each.content,) for each in shown)),
        )
        shown = [_Message(messages.WARNING, text, is_html=True)]
    # If the browser has received the first response after all, this request has brought its messages along.
    others = [each for each in _take_messages(request) if each not in answer.messages]
    _show_after(request, others, shown)
    return HttpResponseRedirect(answer.location)


def _report_unfinished_click(request: HttpRequest) -> HttpResponseRedirect:
    text = _(
        "This form had been sent before, and that request is still running or was interrupted. "
        "Check what it has done before you try again."
    )
    messages.warning(request, text)
    return HttpResponseRedirect(request.get_full_path())


def _take_messages(request: HttpRequest) -> list[_Message]:
    """Remove and return the messages that the user has not seen yet."""
    return [
        _Message(each.level, str(each.message), isinstance(each.message, SafeData), each.extra_tags or "")
        for each in messages.get_messages(request)
    ]


def _show_after(request: HttpRequest, older: list[_Message], new: list[_Message]) -> None:
    """Show the older messages, and then those new ones that are not among them."""
    for each in older + [each for each in new if each not in older]:
        messages.add_message(request, each.level, each.content, each.extra_tags)
