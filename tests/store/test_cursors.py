"""Our statements go through the project's cursor, whichever class that has."""

import pytest

from django_backwave import job
from django_backwave.models import Mark
from tests.store.cursors import execute, traced

pytestmark = pytest.mark.django_db(transaction=True)


@job(takes_context=True, steps=["first", "second"])
def marking(context):
    context.step("first", int)
    context.step("second", int)


@job(takes_context=True)
def mailing(context):
    with context.once("mail"):
        pass


def test_a_trace_has_the_sql_of_each_mark():
    marking.enqueue()
    mailing.enqueue()

    with traced(Mark) as seen:
        execute("default")

    assert len(seen) == 4  # `once()` writes before and after its block
