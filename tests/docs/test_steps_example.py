"""The order on the page about steps is run as it stands there."""

from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.http import HttpResponse

from django_backwave.testing import run_jobs
from tests.docs.blocks import DOCS, blocks

EXAMPLE, ITS_TEST = (block.code for block in blocks(DOCS / "steps.md"))

pytestmark = [pytest.mark.django_db, pytest.mark.not_on("postgres", "mysql")]


class Gateway:
    refunds = 0

    def charge(self, order_id, key):
        return "ch_1"

    def refund(self, charge):
        self.refunds += 1


@pytest.fixture
def shop(empty_registries):
    names = {"__name__": "shop.jobs", "HttpResponse": HttpResponse, "gateway": Gateway()}
    names |= {name: Mock(return_value=None) for name in ("book", "ship")}
    exec(EXAMPLE + ITS_TEST, names)  # noqa: S102
    return SimpleNamespace(**names)


@pytest.mark.parametrize(("answer", "shipped", "refunds"), [("yes", 1, 0), ("no", 0, 1)])
def test_the_answer_decides(shop, rf, answer, shipped, refunds):
    shop.fulfil.enqueue(7)
    run_jobs(replay=True)

    assert shop.decide(rf.post("/", {"answer": answer}), 7).status_code == 202
    run_jobs(until=timedelta(minutes=1), replay=True)

    assert (shop.ship.call_count, shop.gateway.refunds) == (shipped, refunds)


def test_an_answer_before_the_order_or_after_its_refund_is_refused(shop, rf):
    request = rf.post("/", {"answer": "yes"})

    assert shop.decide(request, 7).status_code == 409
    shop.test_an_order_without_approval_is_refunded(run_jobs)
    assert shop.decide(request, 7).status_code == 409
