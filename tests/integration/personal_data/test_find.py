"""`operations.find()` returns exactly the jobs that have a value or a tag."""

import tracemalloc
from datetime import date

import pytest

from django_backwave import Secret, operations
from django_backwave.models import Job
from django_backwave.operations import payload_scan
from django_backwave.testing import run_jobs
from tests.app.models import Account, Entry, GiftVoucher, OpenVoucher, Seat, Voucher

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]


def find(*values, **options):
    return {str(pk) for pk in operations.find(*values, **options)}


@pytest.mark.parametrize(
    "text", ["ana", "a%_\\\"'\né😀", "args", "phone", "x" * 60_000], ids=lambda text: ascii(text[:9])
)
def test_whole_string_is_found_at_any_depth_on_every_page(jobs, monkeypatch, text):
    monkeypatch.setattr(payload_scan, "PAGE_SIZE", 2)
    wanted = {
        jobs.record_arguments.enqueue(to=each).id
        for each in (text, [{"a": text}], {text: 1}, jobs.Contact(text))
    }
    for other in (text + "x", text.upper(), jobs.Contact("other")):
        jobs.record_arguments.enqueue(other)

    assert find(text) == wanted
    assert find(text, *map(str, range(2000))) == wanted


def test_instance_is_found_as_its_proxy_parent_and_child(jobs):
    rows = [GiftVoucher.objects.create(), Voucher.objects.get(), OpenVoucher._base_manager.get()]
    wanted = {jobs.record_arguments.enqueue([row]).id for row in rows}
    jobs.record_arguments.enqueue(Voucher.objects.create())

    assert [find(row) for row in rows] == [wanted] * 3


def test_deleted_instance_is_found_by_its_own_model_and_key_only(jobs):
    seat = Seat.objects.create(hall="a", day=date(2026, 1, 1))
    wanted = {jobs.record_arguments.enqueue(Account.objects.create(pk=7, cents=0), seat).id}
    jobs.record_arguments.enqueue(7, Entry.objects.create(pk=7), Account.objects.create(pk=77, cents=0))
    Account.objects.all().delete()

    assert find(Account(pk=7)) == find(seat) == wanted


def test_jobs_with_the_value_or_the_tag_are_found_with_their_reactions(jobs):
    dead = [jobs.fail.enqueue("ana").id, jobs.fail.using(tags=[("user", "7")]).enqueue("x").id]
    jobs.fail.using(tags=[("user", "8")]).enqueue("ben")
    reactions = {run.result.args[0]: run.result.id for run in run_jobs()}

    assert find("ana", tag=("user", "7")) == {*dead, *(reactions[each] for each in dead)}


def test_damaged_payload_is_still_searched(jobs):
    result = jobs.record_arguments.enqueue()
    Job.objects.update(payload=["ana"])

    assert find("ana") == {result.id}


@pytest.mark.parametrize(
    "values", [(), ("",), ("ana", " "), (None,), (7,), (["ana"],), (Secret("a"),), (Entry(),)]
)
def test_missing_blank_or_unsupported_value_is_refused(values):
    with pytest.raises((TypeError, ValueError), match=r"find\(\)"):
        operations.find(*values)


def test_memory_does_not_grow_with_the_jobs_that_have_to_be_read(jobs):
    def peak_after_adding(count):
        jobs.record_arguments.get_backend().enqueue_many(
            jobs.record_arguments, [((), {"ana": "x" * 5000})] * count
        )
        tracemalloc.start()
        try:
            assert find("ana") == set()
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert 2 * peak_after_adding(200) > peak_after_adding(1800)
