"""Which of the events that are sent ahead answer the same wait. That is read from this module's source."""

import pytest

from django_backwave import job, send_event
from django_backwave.testing import run_jobs

pytestmark = pytest.mark.django_db


@job(takes_context=True, steps=["paid", "approved", "withdrawn"])
def review(context):
    context.receive("paid", timeout=60)
    return context.receive_any("approved", "withdrawn", timeout=60)[0]


def test_unless_late_rejects_an_early_event_only_if_the_same_wait_already_has_one():
    result = review.enqueue()
    names = ("paid", "approved", "withdrawn", "paid")

    assert [send_event(result, name, unless_late=True) for name in names] == [True, True, False, False]
    assert run_jobs()[-1].result.output == "approved"
