"""Encodes and decodes JSON in the compact form in which it is stored."""

import json
from typing import Any

from django_backwave.core.text.storable_text import NUL_AND_SURROGATES, escape_json

#: The key under which stored JSON has an encrypted ``Secret``, and the text that is shown in its place.
SECRET_TAG = "$secret"  # noqa: S105
SECRET_PLACEHOLDER = "Secret(…)"  # noqa: S105

_decoder = json.JSONDecoder()
_encoder = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def encode_json(value: Any) -> str:
    """Encode compactly; NaN and infinities raise ValueError."""
    return _encoder.encode(value)


def escape_surrogates(text: str) -> str:
    """Make JSON text storable. The encoder escapes NUL by itself, but not a lone surrogate."""
    if not text.isascii():
        try:
            text.encode()  # several times faster than a search
        except UnicodeEncodeError:
            return escape_json(text, NUL_AND_SURROGATES)
    return text


def decode_json(text: str) -> Any:
    """Decode JSON text. Raises ValueError if it is not JSON."""
    # ``raw_decode`` is faster, but allows no surrounding whitespace. ``encode_json`` writes none, and any
    # other text falls back to ``json.loads``.
    try:
        value, end = _decoder.raw_decode(text)
        whole = end == len(text)
    except (TypeError, ValueError):
        whole = False
    return value if whole else json.loads(text)
