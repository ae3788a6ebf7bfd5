"""Makes one click one action, for every button and form.

Django masks the CSRF token anew for each page that it renders. So two requests with the same token, address
and data come from one button on one loaded page. The first request acts, and its answer is stored. The second
waits for that answer and shows it, because a browser drops the first response of a double click.
"""

import json
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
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
from django_backwave.conf import jobs_database
from django_backwave.store import clicks as store
from django_backwave.store.database import clock
from django_backwave.store.database.open_transactions import needs_commit

#: A repeated request belongs to a double click if it comes within this time after the first one's end.
DOUBLE_CLICK_SECONDS = 3.0

#: For how long after the first request's start a repeated one waits for its answer, and how often it polls.
MAX_WAIT_SECONDS = 20.0
POLL_SECONDS = 0.05

#: A URL or a list's action with one of these in its name starts work, so its click never acts twice. Any
#: other button acts again when it is pressed later, as *Pause* after *Resume* and the browser's Back.
_VERBS_THAT_START_WORK = ("enqueue", "requeue", "run_again", "run_now", "send_event")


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
    """Where a click has led, what it has said, and the audit log's newest entry at its end."""

    location: str
    messages: list[_Message]
    action_id: int

    @classmethod
    def from_json(cls, text: str) -> Self:
        location, said, action_id = json.loads(text)
        return cls(location, [_Message(*each) for each in said], action_id)


def respond_once(view: Callable[..., Any], request: HttpRequest, *args: Any, **options: Any) -> Any:
    """Call a view, unless an earlier request for the same click has acted."""
    click_id, using = _identify_click(request), jobs_database()
    wait_until = clock.monotonic() + MAX_WAIT_SECONDS
    while (earlier := store.begin(click_id, using=using)) is not None:
        age = seconds_between(earlier.at, clock.read(using))
        if earlier.answer is None:
            if age > MAX_WAIT_SECONDS or clock.monotonic() > wait_until:
                return _report_unfinished_click(request)
            time.sleep(POLL_SECONDS)
            continue
        answer = _Answer.from_json(earlier.answer)
        is_double_click = age <= DOUBLE_CLICK_SECONDS and answer.action_id == store.newest_action_id(
            using=using
        )
        if is_double_click or _starts_work(request):
            return _repeat_answer(request, answer, is_double_click=is_double_click)
        store.forget(click_id, finished_at=earlier.at, using=using)
    return _call_and_record(click_id, request, lambda: view(request, *args, **options), using)


@sensitive_variables()
def _identify_click(request: HttpRequest) -> UUID:
    # Salted, because the id is stored, and must not confirm a guess of what was typed.
    sent = ascii((request.user.pk, request.get_full_path(), sorted(request.POST.lists())))
    digest = salted_hmac("django_backwave.click", sent, algorithm="sha256").digest()
    return UUID(bytes=digest[:16], version=5)  # MariaDB refuses a UUID without a version


def _starts_work(request: HttpRequest) -> bool:
    url_name = request.resolver_match and request.resolver_match.url_name
    names = " ".join([url_name or "", *request.POST.getlist("action")])
    return any(verb in names for verb in _VERBS_THAT_START_WORK)


def _call_and_record(click_id: UUID, request: HttpRequest, call_view: Callable[[], Any], using: str) -> Any:
    """Call the view. Store its answer if it has acted, and otherwise let the click be sent again."""
    action_id, older_messages = store.newest_action_id(using=using), len(messages.get_messages(request))

    def record(location: str, said: list[_Message]) -> None:
        # A project's own action writes no audit log, so its message has to tell.
        reports_success = any(each.level < messages.WARNING for each in said)
        if reports_success or store.has_acted_since(action_id, request.user.get_username(), using=using):
            answer = _Answer(location, said, store.newest_action_id(using=using))
            store.finish(click_id, json.dumps(answer), using=using)
        else:
            store.forget(click_id, using=using)

    location, said = request.get_full_path(), list[_Message]()
    try:
        response = call_view()
    except Exception:
        with suppress(DatabaseError, InterfaceError):
            record(location, said)
        raise
    if isinstance(response, HttpResponseRedirect):
        pending = _take_messages(request)
        _show_each_once(request, pending)
        location, said = response.url, pending[older_messages:]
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
    _show_each_once(request, [*others, *shown])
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


def _show_each_once(request: HttpRequest, pending: Iterable[_Message]) -> None:
    for each in dict.fromkeys(pending):
        messages.add_message(request, each.level, each.content, each.extra_tags)
