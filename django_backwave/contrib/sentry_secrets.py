"""Keeps an attempt's secrets out of what Sentry's SDK collects by itself.

Variables, and the texts of breadcrumbs and spans, are dropped. Masking them would not do, because the SDK
splits URLs and shortens long values. Messages are masked, as in log records.

Events pass through event processors. For spans, logs and breadcrumbs the SDK has only one callback each,
which is an option of the client, so a filter goes in front of the project's callback.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import Any

import sentry_sdk

from django_backwave.base.masking import has_seen_secrets, seen_secrets
from django_backwave.features.logs.record_masking import mask_value

#: A callback of the SDK. It gets an item and a hint, and returns the item, or None to drop it.
type _Callback = Callable[[Any, Any], Any]

_MASKED_PARTS = ("message", "logentry", "exception", "breadcrumbs", "extra")

#: The secrets of each running attempt, by the id of its span.
_secrets_by_span_id: dict[str, Any] = {}


@contextmanager
def hiding_secrets(span_id: str) -> Iterator[None]:
    """Hide the running attempt's secrets in all that belongs to its isolation scope or to its span.

    The context variable with the secrets is not enough. The SDK carries its scopes into threads that lack
    the variable, and the event for a hung handler is made outside its context.
    """
    _add_client_filters()
    secrets = seen_secrets.get()
    scope = sentry_sdk.Scope.get_isolation_scope()
    scope.add_event_processor(partial(_call_with_secrets, secrets, filter_event))
    _secrets_by_span_id[span_id] = secrets
    try:
        yield
    finally:
        _secrets_by_span_id.pop(span_id, None)


def _call_with_secrets(secrets: Any, callback: _Callback, item: Any, hint: Any) -> Any:
    context = Context()
    context.run(seen_secrets.set, secrets)
    return context.run(callback, item, hint)


def frames_of(event: Any) -> Iterator[dict[str, Any]]:
    """Yield the frames of all of an event's stack traces."""
    for part in ("exception", "threads"):
        for value in (event.get(part) or {}).get("values") or ():
            yield from (value.get("stacktrace") or {}).get("frames") or ()


def filter_event(event: Any, hint: Any) -> Any:
    """Remove what may have a secret from an event, or from a transaction of SDK 2.x."""
    if not has_seen_secrets():
        return event
    for frame in frames_of(event):
        frame.pop("vars", None)
    if "exception" not in event:
        # Without this key, the SDK attaches the current stack and its variables after all processors.
        event.setdefault("threads", {"values": []})
    if crumbs := event.get("breadcrumbs"):
        crumbs["values"] = [crumb for crumb in crumbs["values"] if _filter_breadcrumb(crumb, hint)]
    for span in event.get("spans") or ():
        span["description"] = span.get("op")
        span["data"] = _without_texts(span.get("data") or {})
        span.pop("tags", None)
    # The SDK sends the repr() of a log line's arguments, which may show more than the line does.
    (event.get("logentry") or {}).pop("params", None)
    # The integrations of GraphQL clients put the outgoing request and its response here.
    event.pop("request", None)
    (event.get("contexts") or {}).pop("response", None)
    return event | {part: mask_value(event[part]) for part in _MASKED_PARTS if part in event}


def _filter_breadcrumb(crumb: Any, hint: Any) -> Any:
    return crumb if crumb.get("type") == "log" or not has_seen_secrets() else None


def _filter_log(log: Any, hint: Any) -> Any:
    if not has_seen_secrets():
        return log
    return log | {"body": mask_value(log["body"]), "attributes": mask_value(log["attributes"])}


def _filter_span(span: Any, hint: Any) -> Any:
    attributes = span["attributes"]
    secrets = _secrets_by_span_id.get(attributes.get("sentry.segment.id")) or ()
    is_attempts_own = span["span_id"] in _secrets_by_span_id
    if is_attempts_own or not (any(secrets) or has_seen_secrets()):
        return span
    return span | {"name": attributes.get("sentry.op", "span"), "attributes": _without_texts(attributes)}


def _without_texts(attributes: dict[str, Any]) -> dict[str, Any]:
    """Keep a span's numbers, such as an HTTP status, and what Sentry needs to place the span."""
    return {
        name: value
        for name, value in attributes.items()
        if name.startswith("sentry.") or isinstance(value, int | float)
    }


@dataclass(frozen=True, slots=True)
class _FilteredCallback:
    """Calls one of the filters above, and then the project's own callback."""

    filter: _Callback
    callback: _Callback | None

    def __call__(self, item: Any, hint: Any) -> Any:
        item = self.filter(item, hint)
        return item if item is None or self.callback is None else self.callback(item, hint)


_FILTERS_BY_OPTION = {
    "before_breadcrumb": _filter_breadcrumb,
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
            # SDK 2.x also accepts some callbacks as experiments, which the option would override.
            callback = callback or (client.options.get("_experiments") or {}).get(option)
            client.options[option] = _FilteredCallback(filter_item, callback)
