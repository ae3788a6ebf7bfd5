"""Free-text search in the names, arguments, keys, sequences and tags of jobs. It can't use an index.

MySQL aborts a regex that backtracks too much, so every pattern starts with literal text and avoids ``.*``.
"""

import json
import re
from contextlib import suppress
from functools import reduce
from operator import and_, or_
from typing import Any
from uuid import UUID

from django.db.models import OuterRef, Q, Subquery, TextField, Value
from django.db.models.functions import Lower, StrIndex, Substr
from django.db.models.lookups import Contains, IsNull, Regex

from django_backwave.client.notes import Word
from django_backwave.core import celery
from django_backwave.core.text.jsontext import encode_json
from django_backwave.core.text.user_input import clean_input
from django_backwave.models import Tag
from django_backwave.models.fields import select_raw_text

#: Longer input is assumed to be a log line or a list of ids, and is not searched for as a value.
MAX_SEARCH_LENGTH = 400

#: A phrase of up to this many words also matches jobs that contain the words separately.
MAX_SEARCH_WORDS = 4

# Word boundaries, so that 4711 doesn't match 47110, 0.4711, 4711.5 or the middle of a UUID.
_WORD_START = r"(?:(?<![0-9a-z]{0})(?<![0-9]\.{0})|(?<=\\[nrt]{0}))"
_WORD_END = r"(?![0-9a-z]|\.[0-9]|-(?:[0-9a-f]{4}-){0,2}[0-9a-f]{12})"


def search_condition(typed: str, *, secrets: bool) -> Q:
    """Return the condition that a job contains the typed phrase, or each of its words.

    ``secrets`` says whether the user may see payloads. If not, only job names are searched. For input that
    is empty, too long or contains a NUL character, the result is an empty Q.
    """
    text = clean_input(typed).removeprefix("#")
    if not 0 < len(text) <= MAX_SEARCH_LENGTH or "\0" in text:
        return Q()

    def contains_word(word: str) -> Q:
        return (
            _contains_word("name", word) | _payload_key_or_tag_contains(word)
            if secrets
            else _contains_word("name", word)
        )

    found = [contains_word(each) for each in _search_text_variants(text)]
    if 1 < len(words := text.split()) <= MAX_SEARCH_WORDS:
        found.append(reduce(and_, (contains_word(word.removeprefix("#") or word) for word in words)))
    return reduce(or_, found)


def _search_text_variants(text: str) -> list[str]:
    """Return the text and, if it is a UUID or a phone number, the other formats in which it may be stored."""
    spellings = [text]
    with suppress(ValueError):
        spellings += [str(UUID(text)), UUID(text).hex]
    if re.fullmatch(r"\+?[0-9][0-9 /()-]{6,}", text):
        spellings.append(re.sub("[^0-9]", "", text))
    return list(dict.fromkeys(spellings))


def _payload_key_or_tag_contains(text: str) -> Q:
    stored, tag, payload = encode_json(text)[1:-1], Word.parse(text), select_raw_text("payload")
    # A Celery task's payload has a truncated repr of its arguments, then the message's headers, and then the
    # message's body, in which the full arguments are JSON-encoded three times. Search the repr and the body,
    # but not the headers, whose ids and numbers would give false matches.
    in_body = encode_json(json.dumps(json.dumps(text)[1:-1])[1:-1])[1:-1]
    beginning = Substr(payload, 1, StrIndex(payload, Value('"message":"')))
    body = Substr(payload, StrIndex(payload, Value(r"\"body\":")))
    of_task = Q(schema=celery.SCHEMA) & (_contains_word(beginning, stored) | _contains_word(body, in_body))
    of_job = ~Q(schema=celery.SCHEMA) & _contains_word("payload", stored)
    tags = Tag.objects.filter(
        _contains_word("value", text) | Q(key=tag.key, value=tag.value) | Q(key=text), job_id=OuterRef("pk")
    )
    # Use a subquery with LIMIT 1 in place of EXISTS, for which PostgreSQL may read the tags of all jobs.
    is_tagged = Q(IsNull(Subquery(tags.values("pk")[:1]), False))
    return of_job | of_task | _contains_word("key", text) | _contains_word("sequence", text) | is_tagged


def _contains_word(column: Any, text: str) -> Q:
    """Return the condition that a column contains ``text`` as a whole word, ignoring case."""
    lowered = Lower(column, output_field=TextField())
    # LIKE is much faster than a regex, so first narrow the rows with a LIKE on the longest alphanumeric run.
    part = max(re.findall("[0-9A-Za-z]*", text), key=len).lower()
    return Q(Contains(lowered, part)) & Q(Regex(lowered, _whole_word_regex(text)))


def _whole_word_regex(text: str) -> str:
    """Return a regex that matches ``text`` as a whole word in a lowercased column.

    Some databases lowercase only ASCII letters, so the regex accepts other letters in either case.
    """
    first = re.split("[^0-9A-Za-z]", text)[0].lower()
    rest = "".join(map(_regex_for_search_character, text[len(first) :]))
    after = _WORD_END if text[-1].isascii() and text[-1].isalnum() else ""
    # MySQL aborts a regex that backtracks too much, so the pattern starts with the word's first letters, and
    # only then checks for a word boundary before them, with a lookbehind. Databases limit the length of a
    # lookbehind, so the check comes after at most 100 letters.
    return (first[:100] + _WORD_START.format(first[:100]) + first[100:] if first else "") + rest + after


def _regex_for_search_character(character: str) -> str:
    if character == "=":  # the list shows order_id=4711, but the stored JSON has "order_id":4711
        return '(?:=|":"?)'
    cases = {character.lower()} if character.isascii() else {character, character.lower(), character.upper()}
    # Write (?:ä|Ä) and not [äÄ], because MariaDB would match the bytes in a character class one by one.
    return re.escape(min(cases)) if len(cases) == 1 else f"(?:{'|'.join(sorted(cases))})"
