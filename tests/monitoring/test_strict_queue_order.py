"""A real worker tells monitoring whether it takes its queues in a strict order."""

import pytest

from django_backwave.models import Worker
from tests.support import processes

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


@pytest.mark.parametrize(("options", "expected"), [(["--strict"], ["high"]), ([], [])])
def test_worker_row_records_the_queue_order_only_with_strict(options, expected):
    with processes.worker("--queue", "high", "--queue", "low", *options):
        processes.wait_until(Worker.objects.exists)

        assert Worker.objects.get().queues_before("low") == expected
