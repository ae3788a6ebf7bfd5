"""Makes text storable. Never use these functions for keys or names, which must be found again."""

import json
import re

#: The characters that no database stores.
NUL_AND_SURROGATES = re.compile("[\0\ud800-\udfff]+")

#: Also those that MySQL's charset ``utf8`` lacks, such as emoji.
FOUR_BYTE_CHARACTERS = re.compile("[\0\ud800-\udfff\U00010000-\U0010ffff]+")

#: Also all others that some encoding lacks.
NON_ASCII_CHARACTERS = re.compile("[^\x01-\x7f]+")


def to_storable_text(text: str) -> str:
    """Replace NUL and lone surrogates in text that only people read, such as a caption or a traceback."""
    return text.replace("\0", "\N{REPLACEMENT CHARACTER}").encode(errors="replace").decode()


def escape_text(text: str, characters: re.Pattern[str]) -> str:
    """Write these characters as Python's escapes, in text that only people read."""
    return characters.sub(lambda found: ascii(found[0])[1:-1], text)


def escape_json(text: str, characters: re.Pattern[str]) -> str:
    """Write these characters as JSON's escapes, so that the text still decodes to the same value."""
    return characters.sub(lambda found: json.dumps(found[0])[1:-1], text)
