"""The pace, the Retry-After header, and the driver's part in limits."""

from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from itertools import accumulate

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from django_backwave.core.driver.dispatch import add_lanes_prefix
from django_backwave.core.limiting.limits import Gate, LimitNumbers, LimitRow
from django_backwave.core.protocol import Claim
from django_backwave.core.text.retry_after import MAX_WAIT_SECONDS, read_retry_after
from tests.core.driver_harness import EPOCH, DriverHarness, commands_of_kind, make_claimed

seeded = settings(derandomize=True, max_examples=200)


@seeded
@given(st.integers(1, 300), st.lists(st.integers(0, 150), min_size=30, max_size=80), st.integers(1, 50))
def test_no_period_has_more_starts_than_allowed(starts, gaps, slots):
    row, begun = LimitRow("crm", EPOCH), []
    for millis in accumulate(gaps):
        at = EPOCH + timedelta(milliseconds=millis)
        gate = Gate(row, LimitNumbers(None, starts, 1.0), [], at)
        if count := gate.allowed_starts(slots):
            row = row._replace(spent=gate.level + count, spent_at=at)
            begun += [millis] * count

    assert begun
    assert all(last - first >= 1000 for first, last in zip(begun, begun[starts:], strict=False))


def test_reopened_gate_allows_only_one_start_at_first():
    row = LimitRow("crm", EPOCH, closed_until=EPOCH + timedelta(seconds=9))
    gates = [
        Gate(row, LimitNumbers(None, 100, 60), [], EPOCH + timedelta(seconds=each)) for each in (8, 9, 99)
    ]

    assert [gate.allowed_starts(50) for gate in gates] == [0, 1, 10]


@seeded
@given(st.text() | st.binary() | st.floats().map(str) | st.from_regex(r"\d+ Mar \d+ \d+:\d+ [+-]\d+"))
def test_any_retry_after_header_gives_a_positive_bounded_delay(header):
    seconds, until = read_retry_after(header)

    assert 0 < seconds <= MAX_WAIT_SECONDS
    assert until is None or isinstance(until - EPOCH, timedelta)


@seeded
@given(st.integers(0, 2**32).map(lambda seconds: datetime.fromtimestamp(seconds, UTC)))
def test_retry_after_parses_each_date_format(at):
    usual = format_datetime(at, usegmt=True)

    assert {read_retry_after(each)[1] for each in (usual, usual.lower(), at.ctime(), f" {at} ")} == {at}


@seeded
@given(
    st.integers(0, 23),
    st.integers(0, 59),
    st.integers(1000, 59_999),
    st.sampled_from(["", " "]),
    st.booleans(),
)
def test_retry_after_parses_durations_with_units(hours, minutes, milliseconds, space, upper):
    text = f"{hours}{space}h{space}" * bool(hours) + f"{minutes}{space}m{space}{milliseconds / 1000}{space}s"

    seconds, until = read_retry_after(text.upper() if upper else text)

    assert seconds == pytest.approx(hours * 3600 + minutes * 60 + milliseconds / 1000)
    assert until is None


@pytest.mark.parametrize(
    ("given", "seconds"),
    [
        ("6m0s", 360),
        (b"1500ms", 1.5),
        ("20ms", 1),
        ("2 minutes", 120),
        ("3d", MAX_WAIT_SECONDS),
        ("", 60),
        ("soon", 60),
        ("6m0", 60),
        ("2 months", 60),
        (MAX_WAIT_SECONDS, MAX_WAIT_SECONDS),
        (600_000, 600_000),
        (86_400_000, MAX_WAIT_SECONDS),
        (timedelta(days=40), 40 * MAX_WAIT_SECONDS),
    ],
)
def test_retry_after_value_is_converted_to_clamped_seconds(given, seconds):
    assert read_retry_after(given).seconds == seconds


@seeded
@given(st.integers(10**9, 2**32))
def test_retry_after_parses_unix_timestamps_and_datetimes(unix):
    at = datetime.fromtimestamp(unix, UTC)
    forms = (unix, float(unix), unix * 1000, f" {unix}", f"{unix}.0", b"%d" % unix, f"{unix}000", at)

    assert {read_retry_after(each)[1] for each in forms} == {at}


@pytest.mark.parametrize(("strict", "queues"), [(False, {"low", "high"}), (True, {"high"})])
def test_a_strict_worker_serves_queues_in_their_order(strict, queues):
    bench = DriverHarness(queues=("high", "low"), strict=strict, concurrency=1)
    bench.tick()
    commands, served = bench.scanned(low=-9.0, high=0.0), []
    for number in range(3):
        served += [each.queue for each in commands_of_kind(commands, Claim)]
        job = make_claimed(number, queue=served[-1])
        bench.claimed([job])
        bench.now += 0.3
        commands = bench.finished(job) + bench.tick(0.1) + bench.settled()

    assert set(served) == queues


def test_finishing_a_limited_job_triggers_a_claim_from_the_lanes():
    bench, job = DriverHarness(concurrency=2, poll=60), make_claimed(lane="crm/")
    bench.tick()
    bench.scanned(**{add_lanes_prefix("mail"): 0.0})
    assert not commands_of_kind(bench.claimed([job]), Claim)
    commands = bench.finished(job) + bench.tick(0.1) + bench.settled()

    assert [(each.queue, each.limit) for each in commands_of_kind(commands, Claim)] == [
        (add_lanes_prefix("mail"), 2)
    ]
