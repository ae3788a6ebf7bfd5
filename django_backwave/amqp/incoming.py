"""A message that has come in. It is the same in a consumer and in the job that it may become."""

import math
from base64 import b64decode, b64encode
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields
from datetime import datetime
from functools import cached_property
from typing import Any, Self

from django_backwave.core.bridge import is_json
from django_backwave.core.jsontext import decode_json


@dataclass(frozen=True, kw_only=True)
class Message:
    """What a handler of ``@on_message`` gets. A property that the sender has not set is empty."""

    id: str = ""
    raw: bytes = field(default=b"", repr=False)
    exchange: str = ""
    routing_key: str = ""
    type: str = ""
    content_type: str = ""
    correlation_id: str = ""
    headers: dict[str, Any] = field(default_factory=dict, repr=False)

    @cached_property
    def body(self) -> Any:
        """The JSON value, or the text if ``content_type`` names something else. Raises ValueError."""
        text = self.raw.decode("utf-8-sig")
        return decode_json(text) if is_json(self.content_type) else text

    def stored(self) -> dict[str, Any]:
        """Return it as a job's argument. A body that is no text becomes base64."""
        values = {each.name: getattr(self, each.name) for each in fields(self) if each.name != "raw"}
        with suppress(UnicodeDecodeError):
            if b"\0" not in self.raw:
                return values | {"text": self.raw.decode()}
        return values | {"base64": b64encode(self.raw).decode()}

    @classmethod
    def from_stored(cls, stored: Mapping[str, Any]) -> Self:
        """Return the message that ``stored`` made this of."""
        values = dict(stored)
        raw = values.pop("text").encode() if "text" in values else b64decode(values.pop("base64"))
        return cls(raw=raw, **values)


def as_json(value: Any) -> Any:
    """Return a value of AMQP as one that a job can store. What JSON lacks becomes text."""
    match value:
        case bytes():
            return as_json(value.decode(errors="backslashreplace"))
        case str():
            return value.replace("\0", r"\x00")
        case dict():
            return {as_json(name): as_json(each) for name, each in value.items()}
        case list():
            return [as_json(each) for each in value]
        case datetime():
            return value.isoformat()
    is_plain = isinstance(value, int | None) or (isinstance(value, float) and math.isfinite(value))
    return value if is_plain else str(value)
