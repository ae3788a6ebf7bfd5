"""Shows a user's value in an error message or a log line."""

from typing import Any

from django_backwave.base.masking import mask_secrets


def short_repr(value: Any) -> str:
    """Return a value's repr for a message, cut to 80 characters. Never raises."""
    try:
        text = repr(value)
    except Exception:
        return f"<{type(value).__qualname__}>"
    if len(text) > 80:
        text = mask_secrets(text)  # later, the part of a secret that the cut leaves wouldn't be recognized
    return text if len(text) <= 80 else f"{text[:77]}..."
