"""The files of `docs/bulk-calls.md` run as an app, with a fake endpoint in place of `requests`."""

import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import Mock

import pytest
from django.db import connections, transaction
from django.test import override_settings

from django_backwave import JobState, operations
from django_backwave.models import Job
from django_backwave.testing import enqueued_jobs, run_jobs, run_schedules
from tests.docs.code_blocks import DOCS, code_blocks
from tests.docs.support import after_statement, failing_once, installed_shop, run_with_retries

PAGE = DOCS / "bulk-calls.md"

pytestmark = pytest.mark.django_db(transaction=True)


class Endpoint:
    """Accepts each idempotency key once, and refuses every call that has the item "bad"."""

    def __init__(self):
        self.calls = []
        self.accepted = []
        self.error_statuses = []
        self.before_answer = Mock()
        self.bodies_by_key = {}

    def post(self, url, *, json, headers, timeout, allow_redirects=True):
        items = [each["data"] for each in json]
        self.calls.append(items)
        status = self.process(headers["Idempotency-Key"], items)
        self.before_answer()
        if status == 302 and allow_redirects:
            status = 200  # `requests` follows it with a GET, which has no items
        return Mock(status_code=status)

    def process(self, key, items):
        if self.error_statuses:
            return self.error_statuses.pop(0)
        is_new = key not in self.bodies_by_key
        if self.bodies_by_key.setdefault(key, items) != items:
            return 409
        if "bad" in items:
            return 422
        if is_new:
            self.accepted += items
        return 200


@pytest.fixture
def endpoint(monkeypatch):
    endpoint = Endpoint()
    monkeypatch.setitem(sys.modules, "requests", endpoint)
    return endpoint


@pytest.fixture
def shop(transactional_db, empty_registries, clock, endpoint, tmp_path):
    with installed_shop(PAGE, tmp_path) as shop:
        yield shop


def save_items(shop, items):
    shop.models.PendingItem.objects.bulk_create(shop.models.PendingItem(data=each) for each in items)


def pending_items(shop):
    return list(shop.models.PendingItem.objects.values_list("data", flat=True))


def flush(shop):
    shop.jobs.flush_items.func()


def call_on_another_connection(function, *args):
    thread = ThreadPoolExecutor(1)
    called = thread.submit(function, *args)
    closed = thread.submit(connections.close_all)
    thread.shutdown(wait=False)  # a call that waits for the caller's locks must fail the test
    called.result(timeout=90)
    closed.result()


def test_the_schedule_sends_all_items_in_calls_of_100(shop, endpoint):
    save_items(shop, range(250))

    run_schedules("shop.jobs.flush_items", until=timedelta(seconds=20), run=True)

    assert [len(each) for each in endpoint.calls] == [100, 100, 50]
    assert (endpoint.accepted, pending_items(shop)) == (list(range(250)), [])


def test_only_a_committed_item_is_sent(shop, endpoint):
    [code] = (block.code for block in code_blocks(PAGE) if block.code.startswith("PendingItem"))
    for rolls_back in (True, False):
        with transaction.atomic():
            exec(code, {"PendingItem": shop.models.PendingItem})  # noqa: S102
            transaction.set_rollback(rolls_back)

    flush(shop)
    run_jobs()

    assert endpoint.accepted == [{"customer": 7, "pages": 3}]


def test_an_interrupted_flush_loses_nothing(shop, endpoint):
    save_items(shop, "ab")
    shop.jobs.flush_items.enqueue()

    with failing_once("UPDATE", shop.models.PendingItem):
        run_with_retries()

    assert endpoint.calls == [["a", "b"]]


def test_an_outage_is_retried_without_a_split(shop, endpoint):
    endpoint.error_statuses = [429, 503]
    save_items(shop, "ab")
    flush(shop)

    assert run_with_retries() == ["failed", "failed", "succeeded"]
    assert endpoint.accepted == ["a", "b"]


def test_a_redirect_does_not_count_as_a_delivery(shop, endpoint):
    endpoint.error_statuses = [302]
    save_items(shop, "ab")
    flush(shop)

    assert run_with_retries() == ["failed", "succeeded"]
    assert endpoint.accepted == ["a", "b"]


def test_items_are_not_read_from_a_replica(shop, endpoint):
    class ReplicaRouter:
        def db_for_read(self, model, **hints):
            return "missing_replica" if model is shop.models.PendingItem else None

    save_items(shop, "ab")

    with override_settings(DATABASE_ROUTERS=[ReplicaRouter()]):
        flush(shop)
        run_jobs()

    assert (endpoint.accepted, pending_items(shop)) == (["a", "b"], [])


def test_a_retry_after_a_lost_answer_leaves_out_newer_items(shop, endpoint):
    endpoint.before_answer.side_effect = [TimeoutError, None, None]
    save_items(shop, "ab")
    flush(shop)
    run_jobs(raise_errors=False)

    save_items(shop, "c")
    flush(shop)
    run_with_retries()

    assert endpoint.calls == [["a", "b"], ["c"], ["a", "b"]]
    assert (endpoint.accepted, pending_items(shop)) == (["a", "b", "c"], [])


def test_a_failure_before_the_commit_repeats_the_call_with_its_key(shop, endpoint):
    save_items(shop, "ab")
    flush(shop)

    with failing_once("DELETE", shop.models.PendingItem):
        run_with_retries()

    assert endpoint.calls == [["a", "b"], ["a", "b"]]
    assert (endpoint.accepted, pending_items(shop)) == (["a", "b"], [])


def test_an_item_that_arrives_during_a_call_is_kept(shop, endpoint):
    endpoint.before_answer.side_effect = lambda: save_items(shop, ["late"])
    save_items(shop, "ab")
    flush(shop)

    run_jobs()

    assert pending_items(shop) == ["late"]


@pytest.mark.only_on("postgres", "mysql")
def test_an_item_that_commits_late_is_sent_and_delays_no_others(shop, endpoint):
    with transaction.atomic():
        save_items(shop, ["late"])
        call_on_another_connection(save_items, shop, range(50))
        call_on_another_connection(flush, shop)
        call_on_another_connection(run_jobs)
        assert endpoint.accepted == list(range(50))

    flush(shop)
    run_jobs()

    assert endpoint.calls == [list(range(50)), ["late"]]


@pytest.mark.only_on("postgres", "mysql")
def test_overlapping_flushes_take_different_items(shop, endpoint):
    save_items(shop, range(150))

    with after_statement("SELECT", shop.models.PendingItem, lambda: call_on_another_connection(flush, shop)):
        flush(shop)

    assert sorted(len(each.args[0]) for each in enqueued_jobs()) == [50, 100]
    run_jobs()
    assert sorted(endpoint.accepted) == list(range(150))


def test_a_refused_item_is_isolated_and_can_be_corrected(shop, endpoint):
    save_items(shop, [*range(99), "bad"])
    flush(shop)

    [dead_letter] = (run.result for run in run_jobs() if run.result.state is JobState.DEAD_LETTERED)

    assert (sorted(endpoint.accepted), pending_items(shop)) == (list(range(99)), ["bad"])
    assert len(endpoint.calls) == 1 + 14

    operations.discard([dead_letter.id])
    shop.models.PendingItem.objects.update(data="corrected", has_job=False)
    flush(shop)
    run_jobs()

    assert (endpoint.accepted[99:], pending_items(shop)) == (["corrected"], [])


def test_an_interrupted_split_sends_each_half_once(shop, endpoint):
    save_items(shop, ["a", "bad"])
    flush(shop)

    with failing_once("INSERT", Job):
        run_with_retries()

    assert endpoint.calls == [["a", "bad"], ["a", "bad"], ["a"], ["bad"]]
