"""Finds jobs by a value in their arguments, their key or a tag. No index serves that."""

import json
import re

from django.db.models import OuterRef, Q, Subquery, TextField
from django.db.models.functions import Lower
from django.db.models.lookups import Contains, IsNull

from django_backwave.client.notes import Word
from django_backwave.core import celery
from django_backwave.core.jsontext import encode_json
from django_backwave.core.user_input import cleaned
from django_backwave.models import Tag

#: A longer text is a log line or a list of ids, and no value.
LONGEST = 400

# What stands around a whole word: 4711 is not in 47110, 0.4711, 4711.5 or the middle of a UUID.
_BEFORE = r"(^|[^0-9A-Za-z.]|[^0-9]\.|\\[nrt])"
_AFTER = r"($|[^0-9A-Za-z.-]|\.($|[^0-9])|-(?!([0-9a-f]{4}-){0,2}[0-9a-f]{12}))"


def with_value(typed: str) -> Q:
    """Return the condition that a job has a text as a whole word; an empty one if that can't be a value."""
    text = cleaned(typed).removeprefix("#")
    if not 0 < len(text) <= LONGEST or "\0" in text:
        return Q()
    word, stored, tag = _word(text), _word(encode_json(text)[1:-1]), Word.parse(text)
    # A Celery task has the beginning of its arguments before its message. All of them are in the message's
    # body, as JSON within JSON within JSON. The headers in between are full of numbers.
    in_body = _word(encode_json(json.dumps(json.dumps(text)[1:-1])[1:-1])[1:-1])
    of_task = Q(schema=celery.SCHEMA, payload__regex=rf'{stored}.*"message":"|\\"body\\":.*{in_body}')
    of_job = ~Q(schema=celery.SCHEMA) & Q(payload__regex=stored)
    # LIKE is many times quicker than a pattern, so it goes first, with a part that every spelling has.
    part = max(re.findall("[0-9A-Za-z]*", text), key=len).lower()
    in_payload, in_key, in_tag = (
        Q(Contains(Lower(each, output_field=TextField()), part)) for each in ("payload", "key", "value")
    )
    tags = Tag.objects.filter(
        (in_tag & Q(value__regex=word)) | Q(key=tag.key, value=tag.value) | Q(key=text), job_id=OuterRef("pk")
    )
    # Not EXISTS, for which PostgreSQL may read the tags of all jobs.
    is_tagged = Q(IsNull(Subquery(tags.values("pk")[:1]), False))
    return (in_payload & (of_job | of_task)) | (in_key & Q(key__regex=word)) | is_tagged


def _word(text: str) -> str:
    """Return a pattern for both cases of each letter, because the columns' collations know of none."""
    cases = (sorted({each, each.lower(), each.upper()}) for each in text)
    pattern = "".join(f"(?:{'|'.join(map(re.escape, each))})" for each in cases)
    pattern = pattern.replace("(?:=)", '(?:=|":"?)')  # the list shows an argument as order_id=4711
    before, after = (each.isascii() and each.isalnum() for each in (text[0], text[-1]))
    return _BEFORE * before + pattern + _AFTER * after
