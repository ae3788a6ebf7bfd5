"""Charsets and compression, as a message declares them. Whatever can't be read raises ValueError."""

import codecs
import gzip
import re
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from io import BytesIO
from typing import NamedTuple

#: The most bytes that a body may unpack to. A few kilobytes of gzip can hold gigabytes.
MOST_UNPACKED = 64 * 2**20

#: By the names of HTTP. Both are read under either name, because senders mix them up.
PACKERS: dict[str, Callable[[bytes], bytes]] = {
    "gzip": lambda data: gzip.compress(data, mtime=0),
    "x-gzip": lambda data: gzip.compress(data, mtime=0),
    "deflate": zlib.compress,
    "zlib": zlib.compress,
}

#: These say that nothing is encoded. Some senders put the kind of content there, or a media type.
_PLAIN = ("", "identity", "none", "binary", "7bit", "8bit", "string", "text", "plain", "json", "xml")

#: Python decodes these, but they are no charsets, and some take quadratic time.
_NO_CHARSETS = ("idna", "punycode", "raw-unicode-escape", "undefined", "unicode-escape")

_CHARSET = re.compile(r""";\s*charset\s*=\s*["']?([^"';\s]*)""", re.IGNORECASE)


class Declared(NamedTuple):
    """What ``content_type`` and ``content_encoding`` say. ``packed`` is in the order of packing."""

    charset: str
    packed: tuple[str, ...]
    unknown: tuple[str, ...]


@lru_cache(maxsize=256)  # nearly all messages declare the same
def declared(content_type: str, content_encoding: str) -> Declared:
    """Read both properties. kombu names the charset in the second, and Spring writes ``gzip:UTF-8``."""
    words = [word.strip().lower() for word in re.split("[,:]", content_encoding)]
    others = [word for word in words if word not in (*PACKERS, *_PLAIN) and "/" not in word]
    charsets = [word for word in others if _codec(word)]
    named = _CHARSET.search(content_type)
    return Declared(
        charset=named[1] if named and named[1].lower() not in _PLAIN else (charsets or ["utf-8"])[0],
        packed=tuple(word for word in words if word in PACKERS),
        unknown=tuple(word for word in others if word not in charsets),
    )


def _codec(charset: str) -> str | None:
    with suppress(LookupError, ValueError):
        if charset.isascii() and (name := codecs.lookup(charset).name) not in _NO_CHARSETS:
            "a".encode(name)  # which refuses base64, hex and the like
            return name
    return None


def _known(charset: str) -> str:
    if (codec := _codec(charset)) is None:
        raise ValueError(f"The charset {charset!r} is unknown. Use one that Python has, such as utf-8.")
    return codec


def packed(text: str, how: Declared) -> bytes:
    """Return the bytes that go out for a text."""
    data = text.encode(_known(how.charset))
    for name in how.packed:
        data = PACKERS[name](data)
    return data


def unpacked(data: bytes, name: str) -> bytes:
    """Return what gzip, zlib or bare deflate has packed. ``name`` is what the message calls it."""
    try:
        plain = _gunzipped(data) if data.startswith(b"\x1f\x8b") else _inflated(data)
    except (OSError, EOFError, zlib.error) as error:
        raise ValueError(f"The message says that its body is {name}, but it is not: {error}.") from None
    if len(plain) > MOST_UNPACKED:
        raise ValueError(
            f"The message's body unpacks to more than {MOST_UNPACKED // 2**20} MiB. Unpack message.raw in "
            "pieces, or send less."
        )
    return plain


def _gunzipped(data: bytes) -> bytes:
    with gzip.GzipFile(fileobj=BytesIO(data)) as file:
        return file.read(MOST_UNPACKED + 1)


def _inflated(data: bytes) -> bytes:
    has_header = len(data) > 1 and data[0] & 0x0F == zlib.DEFLATED and int.from_bytes(data[:2]) % 31 == 0
    stream = zlib.decompressobj(zlib.MAX_WBITS if has_header else -zlib.MAX_WBITS)
    plain = stream.decompress(data, MOST_UNPACKED + 1)
    if len(plain) <= MOST_UNPACKED and (stream.unused_data or not stream.eof):
        raise EOFError("the packed data and the body end at different places")
    return plain


def text(data: bytes, charset: str) -> str:
    """Return the text of unpacked bytes, without a byte order mark."""
    codec = _known(charset)
    if codec == "ascii":  # many senders say so of any text
        codec = "utf-8"
    elif codec in ("utf-16", "utf-32") and not data.startswith((b"\xff\xfe", b"\xfe\xff", b"\0\0\xfe\xff")):
        codec += "-be" if data.startswith(b"\0") else "-le"  # without a mark, Java and .NET disagree
    return data.decode(codec).removeprefix("\ufeff")
