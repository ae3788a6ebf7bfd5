"""Makes text storable. Never use these functions for keys or names, which must be found again."""

import json
import re

_NON_ASCII = re.compile("[^\x00-\x7f]+")


def to_storable_text(text: str) -> str:
    """Replace NUL and lone surrogates in text that only people read, such as a caption or a traceback."""
    return text.replace("\0", "\N{REPLACEMENT CHARACTER}").encode(errors="replace").decode()


def escape_text(text: str) -> str:
    """Write NUL and all but ASCII as Python's escapes, in text that only people read."""
    return text.replace("\0", r"\x00").encode("ascii", errors="backslashreplace").decode()


def stored_forms(text: str) -> list[str]:
    """Return what a search for text must match: the text, and its escaped form if that differs."""
    return sorted({text, escape_text(text)})


def escape_json(text: str) -> str:
    """Write all but ASCII as JSON's escapes, so that the text still decodes to the same value."""
    return _NON_ASCII.sub(lambda found: json.dumps(found[0])[1:-1], text)
