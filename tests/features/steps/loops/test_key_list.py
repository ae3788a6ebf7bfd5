"""A loop whose keys aren't automatic integers visits only the rows that matched at its start."""

import json
from datetime import date
from uuid import UUID

import pytest

from django_backwave import Snooze, operations
from django_backwave.core.protocol import StopReason
from django_backwave.features.steps.loops import key_list
from django_backwave.features.steps.loops.keyset import KeysetPager
from django_backwave.features.steps.store import loops as store
from django_backwave.models import Job, Mark
from tests.app.models import GiftVoucher, Seat, Voucher
from tests.features.steps.loops.support import create_accounts, loop_over
from tests.features.steps.support import DAY
from tests.support.factories import OTHER_WORKER

NUMBERS = list(range(10, 110, 10))
DUE = Voucher.objects.filter(note="due")


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch):
    monkeypatch.setattr(key_list, "CHUNK_SIZE", 4)


def key(number):
    return UUID(f"{number:08x}-0000-4000-8000-{number:012x}")


def create_vouchers(numbers=NUMBERS, model=Voucher):
    for number in numbers:
        model.objects.create(id=key(number), note="due")


def stored_chunks():
    return Mark.objects.filter(kind=None).count()


@pytest.fixture(params=["each", "atomic each", "each_batch", "atomic each_batch"])
def visit_with(request):
    """Return a function that makes a handler of each kind of loop, from a function for a voucher's number."""
    options = {"batch_size": 3, "atomic": request.param.startswith("atomic")}

    def make_handler(function, rows=DUE):
        def visit(voucher):
            function(voucher.pk.time_low)

        if request.param.endswith("each"):
            return loop_over(rows, visit, **options)
        return lambda context: context.each_batch("book", rows, lambda all: list(map(visit, all)), **options)

    return make_handler


@pytest.mark.parametrize("model", [Voucher, GiftVoucher])
def test_rows_that_the_function_creates_are_not_visited(workflow, visit_with, model):
    create_vouchers(model=model)
    visited = []

    def renew(number):
        visited.append(number)
        create_vouchers([number + 1, number + 42], model)

    workflow.start(visit_with(renew, model.objects.all()))

    assert (workflow.end, visited) == (("succeeded", 10), NUMBERS)


def test_new_rows_with_composite_keys_are_not_visited(plain_workflow):
    Seat.objects.bulk_create(Seat(hall="a", day=date(2027, 1, day)) for day in (1, 9))

    def add_next_day(seat):
        Seat.objects.create(hall="a", day=seat.day.replace(day=seat.day.day + 1))

    plain_workflow.start(loop_over(Seat.objects, add_next_day, batch_size=1))

    assert plain_workflow.end == ("succeeded", 2)


@pytest.mark.parametrize("gone", [[40], NUMBERS[3:9], NUMBERS[3:]], ids=["one", "a long run", "all the rest"])
def test_listed_rows_that_have_left_the_filter_are_skipped(workflow, visit_with, gone):
    create_vouchers()
    visited = []

    def take_rows_out(number):
        visited.append(number)
        Voucher.objects.filter(pk__in=map(key, gone)).update(note="paid")

    workflow.start(visit_with(take_rows_out))

    assert visited == [number for number in NUMBERS if number not in gone]
    assert workflow.end == ("succeeded", len(visited))


def test_lists_are_full_across_chunks_and_rows_that_have_left(plain_workflow):
    create_vouchers()
    lists = []

    def take_one_row_out(vouchers):
        lists.append([each.pk.time_low for each in vouchers])
        Voucher.objects.filter(pk=key(50)).delete()

    plain_workflow.start(lambda context: context.each_batch("book", DUE, take_one_row_out, batch_size=3))

    assert lists == [[10, 20, 30], [40, 60, 70], [80, 90, 100]]


def test_the_list_is_no_step_and_is_deleted_at_the_loops_end(plain_workflow, visit_with):
    create_vouchers()
    chunks = set()

    plain_workflow.start(visit_with(lambda _: chunks.add(stored_chunks())))

    assert (chunks, stored_chunks()) == ({3}, 0)
    assert [(step.name, step.result) for step in plain_workflow.result.steps()] == [("book", 10)]


def test_a_loop_over_automatic_integers_stores_no_list(plain_workflow):
    chunks = set()

    plain_workflow.start(loop_over(create_accounts(5), lambda _: chunks.add(stored_chunks())))

    assert chunks == {0}


def test_erasing_the_job_deletes_its_list(plain_workflow):
    create_vouchers()
    plain_workflow.start(loop_over(DUE, lambda _: 1 / 0))
    assert stored_chunks() == 3

    operations.delete([plain_workflow.result.id], cancel=True)

    assert not Mark.objects.exists()


@pytest.mark.parametrize("fails_at", [0, 1, 2])
def test_a_crash_after_a_chunk_is_stored_loses_and_repeats_no_row(
    plain_workflow, visit_with, monkeypatch, fails_at
):
    create_vouchers()
    write_chunk, visited = store.write_key_chunk, []

    def write_and_crash(key, name, number, *args, **kwargs):
        written = write_chunk(key, name, number, *args, **kwargs)
        if number == fails_at and key.attempt == 1:
            create_vouchers([95])  # the chunk that is stored again differs from the first
            raise OSError
        return written

    monkeypatch.setattr(store, "write_key_chunk", write_and_crash)
    runs = plain_workflow.start(visit_with(visited.append), until=DAY)

    assert (len(runs), visited) == (2, sorted([*NUMBERS, 95]))


@pytest.mark.parametrize(("stop", "state"), [("shutdown", "ready"), ("cancel", "cancelled")])
def test_the_listing_stops_after_a_chunk_and_continues_later(plain_workflow, monkeypatch, stop, state):
    create_vouchers()
    read_keys, visited = KeysetPager.read_distinct_keys, []

    def handler(context):
        def read_and_stop(*args, **kwargs):
            patch.undo()
            if stop == "shutdown":
                context._switch.shutting_down = True
            else:
                context._switch.request_stop(StopReason.CANCEL)
            return read_keys(*args, **kwargs)

        with monkeypatch.context() as patch:
            if plain_workflow.row.attempt == 1:
                patch.setattr(KeysetPager, "read_distinct_keys", read_and_stop)
            return context.each("book", DUE, lambda voucher: visited.append(voucher.pk.time_low))

    plain_workflow.start(handler, limit=1)
    assert (plain_workflow.end[0], plain_workflow.row.failures) == (state, 0)
    assert (stored_chunks(), visited) == (1, [])

    operations.requeue([plain_workflow.result.id])
    plain_workflow.run(DAY)
    assert visited == NUMBERS


def test_an_attempt_without_its_lease_stores_no_chunk(plain_workflow, monkeypatch):
    create_vouchers()
    read_keys = KeysetPager.read_distinct_keys

    def read_and_lose_lease(*args, **kwargs):
        Job.objects.update(worker=OTHER_WORKER)
        return read_keys(*args, **kwargs)

    monkeypatch.setattr(KeysetPager, "read_distinct_keys", read_and_lose_lease)
    plain_workflow.start(loop_over(DUE, str), limit=1)

    assert stored_chunks() == 0


def snooze(_):
    raise Snooze(60)


def move_position_to(number):
    """Record finished rows as a worker does that knows no list of keys, and leaves the detail as it is."""
    position = {"done": NUMBERS.index(number) + 1, "after": [str(key(number))]}
    Mark.objects.filter(name="/book").update(result=position)


def test_a_loop_that_has_a_position_but_no_list_visits_each_remaining_row_once(plain_workflow, visit_with):
    create_vouchers()
    plain_workflow.start(visit_with(snooze))
    Mark.objects.filter(kind=None).delete()
    detail = {"model": "app.Voucher", "columns": ["id"], "total": 10, "last": [str(key(100))]}
    Mark.objects.update(detail=json.dumps(detail))
    move_position_to(30)
    create_vouchers([110])
    visited = []

    plain_workflow.deploy(visit_with(visited.append))
    plain_workflow.run(DAY)

    assert (plain_workflow.end, visited) == (("succeeded", 10), NUMBERS[3:])


def test_a_position_that_has_moved_without_the_list_repeats_no_row(plain_workflow, visit_with):
    create_vouchers()
    plain_workflow.start(visit_with(snooze))
    move_position_to(70)
    visited = []

    plain_workflow.deploy(visit_with(visited.append))
    plain_workflow.run(DAY)

    assert (plain_workflow.end, visited) == (("succeeded", 10), NUMBERS[7:])
