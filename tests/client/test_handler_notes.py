"""What a handler may say of its job, and how it is told what it may not."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from django_backwave.client.notes import AttemptAnnotations, Progress, Word
from django_backwave.core.bounds import MAX_TAGS
from django_backwave.core.text.jsontext import decode_json
from tests.client.contexts import make_context

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)


def test_labels_and_tags_are_kept_once_and_in_order():
    annotations = AttemptAnnotations()
    told = make_context(annotations=annotations)

    for given in (("vip",), ("customer", "7"), ("vip",), ("customer", "8"), ("customer", "7")):
        told.tag(*given)

    assert annotations.tags == (Word("", "vip"), Word("customer", "7"), Word("customer", "8"))
    assert [word.tag for word in annotations.tags] == ["vip", ("customer", "7"), ("customer", "8")]


@pytest.mark.parametrize(
    ("given", "error", "message"),
    [
        ((7,), TypeError, "A label must be a string, got 7"),
        ((None,), TypeError, "A label must be a string, got None"),
        (("customer", 7), TypeError, "A tag's value must be a string, got 7"),
        ((7, "customer"), TypeError, "A tag's key must be a string, got 7"),
        (("",), ValueError, "A label must have 1 to 100 characters, got 0"),
        (("x" * 101,), ValueError, "A label must have 1 to 100 characters, got 101"),
        (("", "7"), ValueError, "A tag's key must have 1 to 50 characters, got 0"),
        (("x" * 51, "7"), ValueError, "A tag's key must have 1 to 50 characters, got 51"),
        (("customer", ""), ValueError, "A tag's value must have 1 to 100 characters, got 0"),
        (("customer", "x" * 101), ValueError, "A tag's value must have 1 to 100 characters, got 101"),
        (("a\0b",), ValueError, "A label must be plain text, got: NUL character"),
        (("customer", "\ud800"), ValueError, "A tag's value must be plain text, got: Lone surrogate"),
        ((" vip",), ValueError, "A label must not begin or end with white space"),
        (("customer=7",), ValueError, "A label must not contain '='"),
        (("a=b", "7"), ValueError, "A tag's key must not contain '='"),
    ],
)
def test_context_tag_refuses_invalid_tags(given, error, message):
    annotations = AttemptAnnotations()

    with pytest.raises(error, match="^" + message):
        make_context(annotations=annotations).tag(*given)
    assert annotations.tags == ()


def test_tag_of_maximum_length_is_accepted():
    annotations = AttemptAnnotations()
    make_context(annotations=annotations).tag("ä" * 50, "=" + "💥" * 99)
    assert annotations.tags == (Word("ä" * 50, "=" + "💥" * 99),)


def test_attempt_can_add_at_most_50_distinct_tags():
    annotations = AttemptAnnotations()
    told = make_context(annotations=annotations)
    for number in range(MAX_TAGS):
        told.tag("n", str(number))

    told.tag("n", "0")
    with pytest.raises(ValueError, match=r"at most 50 tags, and \('n', '50'\) is one more"):
        told.tag("n", "50")
    assert len(annotations.tags) == MAX_TAGS


@pytest.mark.parametrize("word", [Word("", "vip"), Word("customer", "7"), Word("equation", "a=b")])
def test_tag_round_trips_through_str_and_parse(word):
    assert Word.parse(str(word)) == word


def test_latest_progress_stays_pending_until_marked_written():
    hints = []
    annotations = AttemptAnnotations(on_progress=lambda: hints.append(annotations.unwritten_progress.done))
    told = make_context(annotations=annotations)

    told.progress(1, 10)
    told.progress(2, 10, "packing")

    assert annotations.unwritten_progress == Progress(2, 10, "packing")
    first = annotations.unwritten_progress
    told.progress(3)
    annotations.mark_written(first)
    assert annotations.unwritten_progress == Progress(3, None, "")
    annotations.mark_written(annotations.unwritten_progress)
    assert annotations.unwritten_progress is None
    assert hints == [1, 2, 3]


@pytest.mark.parametrize(
    ("given", "error", "message"),
    [
        (("3",), TypeError, "done of progress"),
        ((True,), TypeError, "done of progress"),
        ((None,), TypeError, "done of progress"),
        ((float("nan"),), ValueError, "done of progress"),
        ((float("inf"),), ValueError, "done of progress"),
        ((-1,), ValueError, "done of progress"),
        ((10**16,), ValueError, "done of progress"),
        ((1, float("inf")), ValueError, "total of progress"),
        ((1, -1), ValueError, "total of progress"),
        ((1, 2, None), TypeError, "The message of progress"),
    ],
)
def test_context_progress_refuses_invalid_values(given, error, message):
    annotations = AttemptAnnotations()

    with pytest.raises(error, match=message):
        make_context(annotations=annotations).progress(*given)
    assert annotations.unwritten_progress is None


@pytest.mark.parametrize(
    ("progress", "share"),
    [
        (Progress(3, 10, ""), 0.3),
        (Progress(0.5, 1, ""), 0.5),
        (Progress(3, None, ""), None),
        (Progress(0, 0, ""), 1.0),
        (Progress(12, 10, ""), 1.0),  # an estimate may turn out too low
    ],
)
def test_progress_share_is_done_over_total_capped_at_one(progress, share):
    assert progress.share == share


def test_progress_is_stored_as_plain_ascii_and_read_again():
    progress = Progress(1.5, 3, "Größe 💥")
    text = progress.encoded(NOW)

    assert text.isascii()
    assert Progress.read(decode_json(text)) == progress._replace(at=NOW)


@pytest.mark.parametrize(
    "value", [None, [], {}, {"done": "x", "total": None, "message": "", "at": "y"}, "text"]
)
def test_malformed_stored_progress_reads_as_none(value):
    assert Progress.read(value) is None


def test_context_headers_are_parsed_from_the_claimed_job_and_cached():
    assert make_context().headers == {}
    told = make_context(headers='{"tenant":"acme","trace":[1]}')
    assert told.headers == {"tenant": "acme", "trace": [1]}
    assert told.headers is told.headers
