"""Encodes and decodes JSON in the compact form in which it is stored."""

import json
from typing import Any

#: The key under which stored JSON has an encrypted ``Secret``, and the text that is shown in its place.
SECRET_TAG = "$secret"  # noqa: S105
SECRET_PLACEHOLDER = "Secret(…)"  # noqa: S105

_encoder = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def encode_json(value: Any) -> str:
    """Encode compactly; NaN and infinities raise ValueError."""
    return _encoder.encode(value)


def escape_surrogates(text: str) -> str:
    """Make JSON text storable. The encoder escapes NUL by itself, but not a lone surrogate."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()


#: Decodes JSON text, and raises ValueError if it is not JSON.
decode_json = json.loads
