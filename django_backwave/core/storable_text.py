"""Cleans text that only people read, such as a caption or a traceback. Never use it for keys or results."""


def to_storable_text(text: str) -> str:
    """Replace the characters that databases reject: NUL and lone surrogates."""
    return text.replace("\0", "\N{REPLACEMENT CHARACTER}").encode(errors="replace").decode()
