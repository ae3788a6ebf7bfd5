"""Keeps an attempt's secrets out of what Sentry's SDK collects by itself.

Variables, and the texts of breadcrumbs and spans, are dropped. Masking them would not do, because the SDK
splits URLs and shortens long values. Messages are masked, as in log records.

The SDK has one callback for each kind of item, which is an option of the client. A filter runs after the
project's callback, because that callback may rely on the keys that the filter removes.
"""

import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar
from dataclasses import dataclass
from typing import Any

import sentry_sdk

from django_backwave.base.masking import SpellingsByText, seen_secrets
from django_backwave.features.logs.record_masking import mask_value

#: A callback of the SDK. It gets an item and a hint, and returns the item, or None to drop it.
type _Callback = Callable[[Any, Any], Any]

_MASKED_PARTS = ("message", "logentry", "exception", "breadcrumbs", "extra", "tags", "fingerprint")

#: True while an event is made in the scopes of the attempt that it is about, by whichever thread.
in_attempts_scopes = ContextVar("backwave_in_attempts_scopes", default=False)


@dataclass(frozen=True, slots=True, eq=False)
class _Attempt:
    """Marks an attempt's isolation scope.

    It is an event processor that changes nothing, because the SDK copies a scope's processors into threads
    and never sends them.
    """

    span_id: str
    secrets: tuple[SpellingsByText, ...]

    def __call__(self, event: Any, hint: Any) -> Any:
        return event


_running_by_span_id: dict[str, _Attempt] = {}

#: When the last attempt ended that had seen a secret, on the clock of the SDK's spans.
_last_secret_ended_at = 0.0


@contextmanager
def hiding_secrets(span_id: str) -> Iterator[None]:
    """Hide the running attempt's secrets, also in threads that lack its context variables."""
    global _last_secret_ended_at
    _add_client_filters()
    attempt = _running_by_span_id[span_id] = _Attempt(span_id, seen_secrets.get() or ())
    try:
        sentry_sdk.Scope.get_isolation_scope().add_event_processor(attempt)
        yield
    finally:
        if any(attempt.secrets):
            _last_secret_ended_at = time.time()
        _running_by_span_id.pop(span_id, None)


def _attempts_in_scope() -> list[_Attempt]:
    """Return the attempts from which this thread's scope stems. They may have ended long ago."""
    processors = sentry_sdk.Scope.get_isolation_scope()._event_processors
    return [each for each in processors if isinstance(each, _Attempt)]


def _may_work_for_any_attempt() -> bool:
    """Whether nothing says for which attempt this thread works.

    The scope doesn't say it, because a pool's thread keeps the scope of the attempt that started the thread.
    Where threads inherit context variables, it keeps those too, so they count only until that attempt ends.
    """
    if in_attempts_scopes.get():
        return False
    return seen_secrets.get() is None or any(
        each.span_id not in _running_by_span_id for each in _attempts_in_scope()[-1:]
    )


def _secrets_to_hide() -> SpellingsByText:
    """Return the secrets of each attempt for which this thread may be working."""
    attempts = _attempts_in_scope()
    if _may_work_for_any_attempt():
        attempts += _running_by_span_id.copy().values()
    merged: SpellingsByText = OrderedDict()
    for secrets in (seen_secrets.get() or (), *(each.secrets for each in attempts)):
        for part in secrets:
            merged |= part.copy()  # a copy, because another thread may add a secret
    return merged


def _was_secret_in_use_since(timestamp: float) -> bool:
    running = _running_by_span_id.copy().values()
    return any(any(each.secrets) for each in running) or timestamp < _last_secret_ended_at


def _mask(value: Any, secrets: SpellingsByText) -> Any:
    context = Context()
    context.run(seen_secrets.set, (secrets, OrderedDict()))
    return context.run(mask_value, value)


def frames_of(event: Any) -> Iterator[dict[str, Any]]:
    """Yield the frames of all of an event's stack traces."""
    for part in ("exception", "threads"):
        for value in (event.get(part) or {}).get("values") or ():
            yield from (value.get("stacktrace") or {}).get("frames") or ()


def mask_event(event: Any, hint: Any) -> Any:
    """An event processor that masks texts before the SDK shortens them, which could split a secret."""
    if not (secrets := _secrets_to_hide()):
        return event
    _add_client_filters()  # for a project that lacks the AROUND hook
    return _mask_parts(event, secrets)


def _mask_parts(event: Any, secrets: SpellingsByText) -> Any:
    return event | {part: _mask(event[part], secrets) for part in _MASKED_PARTS if part in event}


def _filter_event(event: Any) -> Any:
    if not (secrets := _secrets_to_hide()):
        return event
    for frame in frames_of(event):
        frame.pop("vars", None)
    if crumbs := event.get("breadcrumbs"):
        # Sentry also accepts a plain list, which the project's callback may have put here.
        values = crumbs.get("values") or () if isinstance(crumbs, dict) else crumbs
        event["breadcrumbs"] = {"values": [crumb for crumb in values if crumb.get("type") == "log"]}
    # The SDK sends the repr() of a log line's arguments, which may show more than the line does.
    (event.get("logentry") or {}).pop("params", None)
    # The integrations of GraphQL clients put the outgoing request and its response here.
    event.pop("request", None)
    (event.get("contexts") or {}).pop("response", None)
    return _mask_parts(event, secrets)


def _filter_breadcrumb(crumb: Any) -> Any:
    """Filter a breadcrumb when it is made, because its thread may send it with a later attempt's event."""
    if not (secrets := _secrets_to_hide()):
        return crumb
    return _mask(crumb, secrets) if crumb.get("type") == "log" else None


def _filter_log(log: Any) -> Any:
    if not (secrets := _secrets_to_hide()):
        return log
    return log | {part: _mask(log[part], secrets) for part in ("body", "attributes") if part in log}


def _filter_span(span: Any) -> Any:
    if span["span_id"] in _running_by_span_id:  # an attempt's own span has only what our hook gave it
        return span
    secrets = _secrets_to_hide()
    started_at = span.get("start_timestamp") or 0.0  # an unknown start counts as long ago
    if not secrets and not (_may_work_for_any_attempt() and _was_secret_in_use_since(started_at)):
        return span
    attributes = _mask(_without_texts(span["attributes"]), secrets)
    return span | {"name": attributes.get("sentry.op", "span"), "attributes": attributes}


def _without_texts(attributes: dict[str, Any]) -> dict[str, Any]:
    """Keep a span's numbers, such as an HTTP status, and what Sentry needs to place the span."""
    return {
        name: value
        for name, value in attributes.items()
        if name.startswith("sentry.") or isinstance(value, int | float)
    }


def _call_span_callback(callback: _Callback, span: Any, hint: Any) -> Any:
    """Take a span's name and attributes from the project's callback, as the SDK does.

    If that callback raises or returns no span, the SDK would send the original without our filter.
    """
    with suppress(Exception):
        result = callback(span | {"attributes": dict(span["attributes"])}, hint)
        return span | {"name": result["name"], "attributes": dict(result.get("attributes") or {})}
    return span


@dataclass(frozen=True, slots=True)
class _FilteredCallback:
    """Calls the project's own callback, and then one of the filters above."""

    filter: Callable[[Any], Any]
    callback: _Callback | None

    def __call__(self, item: Any, hint: Any) -> Any:
        if self.callback is not None:
            is_span = self.filter is _filter_span
            item = _call_span_callback(self.callback, item, hint) if is_span else self.callback(item, hint)
        return None if item is None else self.filter(item)


_FILTERS_BY_OPTION: dict[str, Callable[[Any], Any]] = {
    "before_breadcrumb": _filter_breadcrumb,
    "before_send": _filter_event,
    "before_send_log": _filter_log,
    "before_send_span": _filter_span,
}


def _add_client_filters() -> None:
    """Add the filters to the current client. The project may start the SDK after this module's import."""
    client = sentry_sdk.get_client()
    if not client.is_active():
        return
    for option, filter_item in _FILTERS_BY_OPTION.items():
        callback = client.options.get(option)
        if not isinstance(callback, _FilteredCallback):
            client.options[option] = _FilteredCallback(filter_item, callback)
