"""Charsets, compression and bytes, in both directions."""

import gzip
import tracemalloc
import zlib
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest
from asgiref.sync import async_to_sync
from hypothesis import given, settings
from hypothesis import strategies as st

from django_backwave import rabbitmq_from_url
from django_backwave.amqp import Message, apublish, content, outgoing_validation, publish, publish_many
from django_backwave.amqp.broker_settings import configured_broker
from django_backwave.amqp.incoming import parse_amqp_timestamp
from django_backwave.checks.rabbitmq import check_rabbitmq
from django_backwave.exceptions import InvalidMessage
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.amqp.support import Delivery, send_pending_messages

TEXT, JSON = "PAID é", '{"a":"é"}'
TYPE = "text/plain"

READ = [
    (TEXT.encode("utf-16le"), f"{TYPE}; charset=utf-16le", "", TEXT),
    (f"\ufeff{TEXT}".encode("utf-16be"), f"{TYPE};charset=UTF-16", "", TEXT),
    (f"\ufeff{TEXT}".encode("utf-16le"), f"{TYPE};charset=UTF-16", "", TEXT),
    (JSON.encode(), "application/json", "utf-8", {"a": "é"}),  # kombu
    (JSON.encode(), "application/json", "UTF-8", {"a": "é"}),  # Spring
    (JSON.encode(), "", "", {"a": "é"}),
    (JSON.encode("utf-8-sig"), "application/json", "", {"a": "é"}),
    (TEXT.encode("utf-32"), f"{TYPE}; format=flowed; charset=utf-32", "", TEXT),
    (TEXT.encode("cp1252"), f'{TYPE}; Charset="Windows-1252"', "", TEXT),
    (TEXT.encode("utf-8-sig"), f"{TYPE}; charset=utf-8", "", TEXT),
    (TEXT.encode("latin-1"), TYPE, "latin-1", TEXT),
    (TEXT.encode(), "application/data", "binary", TEXT),
    (TEXT.encode(), "text/xml", "application/xml", TEXT),
    (TEXT.encode(), TYPE, "string", TEXT),
    (JSON.encode("latin-1"), "application/json; charset=ISO-8859-1", "", {"a": "é"}),
    (gzip.compress(JSON.encode()), "", "GZIP", {"a": "é"}),
    (gzip.compress(b"PAID") + gzip.compress(" é".encode()), TYPE, "x-gzip", TEXT),
    (gzip.compress(TEXT.encode("latin-1")), TYPE, "gzip:ISO-8859-1", TEXT),
    (gzip.compress(zlib.compress(TEXT.encode())), TYPE, "deflate, gzip", TEXT),
    (zlib.compress(TEXT.encode(), wbits=-15), TYPE, "deflate", TEXT),
]


@pytest.mark.parametrize(("raw", "content_type", "encoding", "body"), READ, ids=range(len(READ)))
def test_body_is_decoded_by_content_type_and_encoding(raw, content_type, encoding, body):
    assert Message(raw=raw, content_type=content_type, content_encoding=encoding).body == body


def test_kombu_compression_header_is_decoded_or_raises_if_unsupported():
    assert Message(raw=zlib.compress(b"[1]"), headers={"compression": "application/x-gzip"}).body == [1]
    both = {"headers": {"compression": "application/x-gzip"}, "content_encoding": "deflate"}
    assert Message(raw=zlib.compress(b"[1]"), **both).body == [1]
    assert Message(raw=b"[1]", headers={"compression": "high"}).body == [1]
    with pytest.raises(ValueError, match="'x-bz2' is unknown"):
        Message(raw=b"BZh9", headers={"compression": "application/x-bz2"}).body  # noqa: B018


@pytest.mark.parametrize(
    ("raw", "content_type", "encoding", "words"),
    [
        (b"\x0b\x02", "", "br", "'br' is unknown"),
        (b"UEFJRA==", TYPE, "base64", "'base64' is unknown"),
        (b"PAID", f"{TYPE}; charset=klingon", "", "'klingon' is unknown"),
        (b"PAID", f"{TYPE}; charset=punycode", "", "'punycode' is unknown"),
        ("日本".encode("utf-16be"), f"{TYPE}; charset=utf-16", "", "not utf-16 text.*message.raw"),
        (TEXT.encode("utf-32le"), f"{TYPE}; charset=utf-32", "", "not utf-32 text"),
        (TEXT.encode(), f"{TYPE}; charset=us-ascii", "", "not us-ascii text"),
        (zlib.compress(b"PAID"), TYPE, "gzip", "says that its body is gzip"),
        (gzip.compress(b"PAID", mtime=0), TYPE, "deflate", "says that its body is deflate"),
        (b"PAID", TYPE, "gzip", "says that its body is gzip"),
        (gzip.compress(b"PAID", mtime=0)[:-3], TYPE, "gzip", "says that its body is gzip"),
        (zlib.compress(b"PAID")[:-3], TYPE, "deflate", "end at different places"),
        (zlib.compress(b"PAID") + b"17", TYPE, "deflate", "end at different places"),
    ],
)
def test_undecodable_body_raises_a_descriptive_value_error(raw, content_type, encoding, words):
    with pytest.raises(ValueError, match=words):
        Message(raw=raw, content_type=content_type, content_encoding=encoding).body  # noqa: B018


@pytest.mark.parametrize("encoding", ["br", "gzip", "utf-16"])
def test_plain_json_under_a_wrong_label_is_refused(encoding):
    with pytest.raises(ValueError, match=r"decode message\.raw yourself"):
        Message(raw=b"[17]", content_encoding=encoding).body  # noqa: B018


@pytest.mark.parametrize(("name", "pack"), [("gzip", gzip.compress), ("zlib", zlib.compress)])
def test_decompression_stops_at_max_decompressed_bytes(monkeypatch, name, pack):
    monkeypatch.setattr(content, "MAX_DECOMPRESSED_BYTES", 2**20)
    assert len(Message(raw=pack(bytes(2**20)), content_encoding=name).unpacked) == 2**20
    bomb = Message(raw=pack(bytes(20 * 2**20)), content_encoding=name)
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match="more than 1 MiB"):
            bomb.unpacked  # noqa: B018
        assert tracemalloc.get_traced_memory()[1] < 8 * 2**20
    finally:
        tracemalloc.stop()


def test_digest_does_not_keep_decompressed_bodies_in_memory():
    batch = [Message(raw=gzip.compress(bytes(2**20)), content_encoding="gzip") for _ in range(10)]
    tracemalloc.start()
    try:
        assert len({message.digest() for message in batch}) == 1
        assert tracemalloc.get_traced_memory()[0] < 2**20
    finally:
        tracemalloc.stop()


words = st.sampled_from(["gzip", "deflate", "utf-16", "hex", "; charset=", ",", ":", '"', "\0", "\ud800"])
declarations = st.lists(words | st.text(max_size=4), max_size=4).map("".join)


@settings(derandomize=True, max_examples=200)
@given(raw=st.binary() | st.binary().map(gzip.compress), content_type=declarations, encoding=declarations)
def test_any_message_is_read_or_raises_a_value_error(raw, content_type, encoding):
    message = Message(raw=raw, content_type=content_type, content_encoding=encoding)
    assert -(2**63) <= message.digest() < 2**63
    with suppress(ValueError):
        message.body  # noqa: B018


@settings(derandomize=True, max_examples=100)
@given(
    text=st.text(st.characters(codec="utf-8", exclude_characters="\0")),
    charset=st.sampled_from(["utf-8", "UTF-16", "utf-32be", "iso-8859-1", "shift_jis"]),
    encoding=st.sampled_from(["", "gzip", "deflate", "zlib, x-gzip"]),
)
def test_json_arrives_as_it_was_published(text, charset, encoding):
    declared = {"content_type": f"application/json; charset={charset}", "content_encoding": encoding}
    raw = outgoing_validation.body_bytes(outgoing_validation.validate_message("id", "", "", [text], declared))
    assert Message(raw=raw, **declared).body == [text]


@pytest.mark.django_db
@pytest.mark.parametrize("sequence", [None, "one"])
@pytest.mark.parametrize("charset", ["utf8mb4", "unicode-escape", "iso-8859-1", "us-ascii", "ü"])
def test_stored_text_with_a_wrong_charset_is_sent_as_utf_8(sequence, charset, caplog, monkeypatch):
    content_type = f"{TYPE}; charset={charset}"
    with monkeypatch.context() as former:
        former.setattr(
            outgoing_validation, "_encode_body", lambda body, *_: {"body": body}
        )  # a stored message whose charset was never checked
        message_id = publish("", "a", "5 €", content_type=content_type, sequence=sequence)
    publish("", "a", "next", content_type=TYPE, sequence=sequence)

    assert [(each.raw, each.content_type) for each in send_pending_messages()] == [
        ("5 €".encode(), content_type),
        (b"next", TYPE),
    ]
    [warning] = [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]
    assert warning.startswith(f"action=charset_ignored message={message_id} ")


@pytest.mark.django_db
@pytest.mark.parametrize("sequence", [None, "one"])
def test_published_body_is_encoded_by_content_type_and_encoding(sequence):
    publish("", "a", TEXT, content_type=f"{TYPE}; charset=iso-8859-1", sequence=sequence)
    publish("", "a", b"\0\xff", content_type="application/x-protobuf", sequence=sequence)
    publish("", "a", b"\x0b\x02", content_encoding="br", sequence=sequence)
    publish("", "a", b"[1]", sequence=sequence)
    publish("", "a", {"a": "é"}, content_encoding="gzip", sequence=sequence)

    *plain, packed = (message.raw for message in send_pending_messages())
    assert (plain, gzip.decompress(packed)) == ([b"PAID \xe9", b"\0\xff", b"\x0b\x02", b"[1]"], JSON.encode())


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("body", "options", "words"),
    [
        ("5 €", {"content_type": f"{TYPE}; charset=latin-1"}, "'latin-1' has no '€'"),
        ("5", {"content_type": f"{TYPE}; charset=klingon"}, "'klingon' is unknown"),
        ({}, {"content_encoding": "br"}, "'br' is unknown"),
        (b"\x89PNG", {}, "application/octet-stream"),
        ({}, {"priority": 256}, "from 0 to 255"),
        ({}, {"priority": True}, "from 0 to 255"),
        ({}, {"expiration": "60000"}, "write 60"),
        ({}, {"expiration": -1}, "from 0 to 10 years"),
        ({}, {"mandatory": "no"}, "True or False"),
        ({}, {"correlation_id": "é" * 128}, "at most 255 bytes"),
        ({}, {"reply_to": "amq.rabbitmq.reply-to"}, "Name a broker queue"),
    ],
)
def test_a_wrong_option_is_refused_by_name(body, options, words):
    with pytest.raises(InvalidMessage, match=words):
        publish("", "a", body, **options)
    with pytest.raises(TypeError, match="no option 'replyto'"):
        publish_many([("", "a", {})], replyto="b")
    assert not Job.objects.exists()


@pytest.mark.django_db
def test_publish_stores_only_non_default_options():
    publish("", "a", {}, correlation_id=None, priority=None, mandatory=True)
    options = {"correlation_id": UUID(int=1), "priority": 0, "expiration": timedelta(seconds=1.5)}
    async_to_sync(apublish)("", "amq.rabbitmq.reply-to.g1", {}, **options)

    plain, reply = (job.payload["args"][0][0] for job in Job.objects.order_by("pk"))
    assert list(plain) == ["id", "exchange", "routing_key", "body"]
    assert [reply[name] for name in (*options, "mandatory")] == [str(UUID(int=1)), 0, 1500, False]


@pytest.mark.django_db(transaction=True)
def test_retry_job_stores_message_properties_outside_its_first_argument(payments):
    got = []
    payments.handle(lambda message: 1 / len(got.append(message) or got[1:]))
    properties = {
        "content_encoding": "gzip",
        "reply_to": "r",
        "app_id": "bank",
        "timestamp": parse_amqp_timestamp(9),
    }
    payments.apply(Delivery(Message(id="a", raw=gzip.compress(b"[1]"), **properties)))
    run_jobs()

    assert (got[0] == got[1], got[1].body, got[1].app_id) == (True, [1], "bank")
    assert not Job.objects.get().payload["args"][0].keys() & properties.keys()


def test_a_timestamp_is_read_in_any_usual_unit():
    instant = datetime(2026, 1, 2, tzinfo=UTC)
    assert {parse_amqp_timestamp(int(instant.timestamp()) * 1000**power) for power in range(4)} == {instant}


# The setting.


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("amqps://a:p%2Fq%40@rabbit.example/shop\n", ("rabbit.example", 5671, "a", "p/q@", "shop", True)),
        ("AMQP://a:p@q@[::1]:5673/%2f", ("::1", 5673, "a", "p@q", "/", False)),
        ("amqp://rabbit.example//", ("rabbit.example", 5672, "guest", "guest", "/", False)),
        ("amqp://rabbit.example/", ("rabbit.example", 5672, "guest", "guest", "/", False)),
    ],
)
def test_rabbitmq_from_url_returns_a_valid_setting(settings, url, expected):
    settings.BACKWAVE = {"RABBITMQ": rabbitmq_from_url(url)}
    broker = configured_broker()
    assert (broker.host, broker.port, broker.user, broker.password, broker.vhost, broker.tls) == expected
    assert not check_rabbitmq()


@pytest.mark.parametrize(
    "url",
    [
        None,
        "",
        "redis://a:s3cret@h:1",
        "amqp://a:s3cret/@h",
        "amqp://a:1/s3cret@h",
        "amqp://a:s3cret@h?heartbeat=5",
    ],
)
def test_invalid_url_error_does_not_reveal_the_password(url):
    with pytest.raises(ValueError, match="write amqps://user") as caught:
        rabbitmq_from_url(url)
    assert "s3cret" not in str(caught.value)
