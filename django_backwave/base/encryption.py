"""Encrypts and decrypts secrets, alone and within stored calls. The cryptography is all Fernet's.

Import this module only where a secret is at hand, so that other projects never load it.
"""

import json
import re
from contextlib import suppress
from typing import Any

from django_backwave import conf
from django_backwave.base.secret import Secret
from django_backwave.core.text.jsontext import SECRET_TAG
from django_backwave.exceptions import MissingEncryptionKey

try:
    from cryptography.fernet import Fernet, InvalidToken, MultiFernet
except ImportError:
    IS_INSTALLED = False
else:
    IS_INSTALLED = True

HOW_TO_INSTALL = 'Install the extra: pip install "django-backwave[encryption]"'
HOW_TO_MAKE_KEY = (
    'Make a key with: python -c "from cryptography.fernet import Fernet; '
    'print(Fernet.generate_key().decode())"'
)

#: Matches the ciphertext in a secret's type tag, but not in a user's dict that only looks like such a tag.
_CIPHERTEXT = re.compile(r'(?<=\{"\$secret":")(?<!"\$dict":\{"\$secret":")[\w=-]+(?="\})', re.ASCII)

#: Each Fernet token starts with its version, and the leading zeros of its timestamp.
_TOKEN_PREFIX = "gAAAAA"  # noqa: S105 - not a password


def find_configuration_problem() -> tuple[str, str] | None:
    """Return why nothing can be encrypted and the remedy, or None. Neither contains a key."""
    keys, setting = conf.value("ENCRYPTION_KEYS"), "BACKWAVE['ENCRYPTION_KEYS']"
    if not IS_INSTALLED:
        return f"{setting} needs the package cryptography, which is not installed.", HOW_TO_INSTALL
    if not isinstance(keys, list | tuple):
        return f"{setting} must be a list of keys, got {type(keys).__name__}.", HOW_TO_MAKE_KEY
    if not keys:
        return f"A Secret needs a key, but {setting} is empty.", HOW_TO_MAKE_KEY
    for index, key in enumerate(keys):
        try:
            Fernet(key)
        except TypeError, ValueError:
            return f"{setting}[{index}] must be 32 bytes in URL-safe base64.", HOW_TO_MAKE_KEY
    return None


def _load_cipher(*, first_key_only: bool = False) -> "MultiFernet":
    # No frame that raises has a key in a variable, because error trackers record variables.
    if problem := find_configuration_problem():
        raise MissingEncryptionKey(" ".join(problem))
    return MultiFernet(map(Fernet, conf.value("ENCRYPTION_KEYS")[: 1 if first_key_only else None]))


def encrypt(secret: Secret) -> str:
    """Encrypt with the first key. Each call gives another text. Raises MissingEncryptionKey."""
    return _load_cipher().encrypt(secret.reveal().encode(errors="surrogatepass")).decode()


def decrypt(ciphertext: str, *, first_key_only: bool = False) -> Secret:
    """Decrypt a secret. Raises MissingEncryptionKey."""
    cipher = _load_cipher(first_key_only=first_key_only)
    with suppress(InvalidToken):
        return Secret(cipher.decrypt(ciphertext).decode(errors="surrogatepass"))
    raise MissingEncryptionKey(
        "No key in BACKWAVE['ENCRYPTION_KEYS'] decrypts this Secret. Add the key that encrypted it."
    )


def rotate_call(call: str) -> str:
    """Return a stored call in which the secrets of older keys are encrypted with the first key."""
    return _CIPHERTEXT.sub(lambda found: _rotate(found[0]), call)


def _rotate(ciphertext: str) -> str:
    with suppress(MissingEncryptionKey):
        decrypt(ciphertext, first_key_only=True)
        return ciphertext
    with suppress(MissingEncryptionKey):
        return encrypt(decrypt(ciphertext))
    return ciphertext


def are_equal_calls(one: str, other: str) -> bool:
    """Whether two stored calls have the same arguments, although equal secrets have different ciphertexts."""
    try:
        return one == other or _comparable_call(one) == _comparable_call(other)
    except ValueError, RecursionError:  # a key is missing, or a row is damaged
        return False


def _comparable_call(call: str) -> str:
    return json.dumps(json.loads(call, object_hook=_comparable_tag))


def _comparable_tag(stored: dict[str, Any]) -> dict[str, Any]:
    match list(stored.items()):
        case [(tag, str(ciphertext))] if tag == SECRET_TAG:
            return {tag: decrypt(ciphertext).reveal()}
        case [("$set" | "$frozenset" as tag, list(items))]:  # stored in the order of their ciphertexts
            return {tag: sorted(items, key=json.dumps)}
    return stored


def find_needed_keys(stored: str) -> set[int | None]:
    """Return the indexes of the keys that open the secrets in stored JSON, and None if no key opens one."""
    indexes = range(len(conf.value("ENCRYPTION_KEYS")))
    return {
        next((index for index in indexes if _is_signed_with(index, ciphertext)), None)
        for ciphertext in _CIPHERTEXT.findall(stored)
        if ciphertext.startswith(_TOKEN_PREFIX)  # a call without type tags stores a user's dict unescaped
    }


def _is_signed_with(key_index: int, ciphertext: str) -> bool:
    try:
        Fernet(conf.value("ENCRYPTION_KEYS")[key_index]).extract_timestamp(ciphertext)
    except InvalidToken:
        return False
    return True
