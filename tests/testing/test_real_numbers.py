"""The test helpers take other libraries' real numbers."""

from datetime import timedelta
from decimal import Decimal

import pytest

from django_backwave.testing import run_jobs
from tests.features.steps.parts.support import square

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]


def test_the_clock_advances_by_a_decimal(clock):
    before = clock.utc_now("default")

    clock.advance(hours=Decimal("1.5"))

    assert clock.utc_now("default") - before == timedelta(minutes=90)


def test_run_jobs_takes_a_decimal_as_its_limit():
    for number in range(3):
        square.enqueue(number)

    assert len(run_jobs(limit=Decimal(2))) == 2
