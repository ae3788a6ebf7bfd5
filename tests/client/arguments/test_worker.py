"""Typed arguments in a real worker."""

from __future__ import annotations

import pytest

from django_backwave.core.states import JobState
from django_backwave.models import Job
from tests.app.models import Entry, GiftVoucher, OpenVoucher, Seat
from tests.client.arguments import handlers, malformed_tags
from tests.client.arguments.classes import DAY, ROUND_TRIP_VALUES, Address
from tests.support.factories import ready_job
from tests.support.processes import wait_until
from tests.worker import support

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


def test_worker_decodes_typed_arguments_and_rejects_corrupt_payloads_and_missing_rows():
    entry, gone = (Entry.objects.create(key=key) for key in ("here", "gone"))
    gift, seat = GiftVoucher.objects.create(note="gift"), Seat.objects.create(hall="0", day=DAY)
    rows = [entry, gift, OpenVoucher._base_manager.get(), seat]
    calls = [
        *((handlers.show, value) for value in [*ROUND_TRIP_VALUES, *rows]),
        (handlers.show_later, [DAY, *rows]),
    ]
    calls.append((handlers.show_in_process, [Address("Elm"), *rows]))
    expected = {task.enqueue(value).id: repr(value) for task, value in calls}
    renamed = handlers.rename.enqueue(entry, Address("Elm"))
    missing = [handlers.rename.enqueue(gone, Address("Elm")), handlers.show_later.enqueue(gone)]
    gone.delete()
    bad = [
        ready_job(now=None, name=handlers.show.job_name, payload=text).pk for text in malformed_tags.PAYLOADS
    ]

    with support.worker(BACKWAVE_TEST_MODULES=handlers.__name__, BACKWAVE_TEST_GRACE="0.1"):
        unfinished = Job.objects.filter(finished_at=None).values_list("name", "cause")
        wait_until(lambda: not unfinished.exists(), what=lambda: list(unfinished.all()))

    assert {id: Job.objects.get(pk=id).output for id in expected} == expected
    assert Entry.objects.get().value == "Elm"
    assert Job.objects.get(pk=renamed.id).output == renamed.args
    for result in missing:
        result.refresh()
        assert result.state is JobState.DEAD_LETTERED
        assert [error.exception_class_path for error in result.errors] == [
            "django_backwave.exceptions.RowGone"
        ]
    ends = Job.objects.filter(pk__in=bad).values_list("state", "failures")
    assert set(ends) == {(JobState.QUARANTINED.value, 0)}
