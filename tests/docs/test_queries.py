"""The queries that the manual gives for a deploy are run as they stand on the page."""

import pytest
from django.utils import timezone

from django_backwave import JobState, job
from django_backwave.models import Job
from tests.docs.code_blocks import DOCS, code_blocks

pytestmark = pytest.mark.django_db

NAME = "shop.jobs.send_receipt"


@job
def anything(): ...


def store_job(**columns):
    if columns.get("state") == JobState.RUNNING:
        columns |= {"worker": "a worker", "attempt": 1, "lease_expires_at": timezone.now()}
    Job.objects.filter(pk=anything.enqueue().id).update(**columns)


def run_documented_query(word):
    """Run the query of deploying.md that has this word, and return the value of its last line."""
    queries = [block.code for block in code_blocks(DOCS / "deploying.md") if ".exists()" in block.code]
    [code] = [code for code in queries if word in code]
    before, _, last = code.strip().rpartition("\n")
    names = {}
    exec(before, names)  # noqa: S102
    return eval(last, names)  # noqa: S307


@pytest.mark.parametrize("state", JobState, ids=lambda state: state.label)
def test_documented_handler_query_is_true_only_for_unfinished_jobs(state):
    store_job(name="shop.jobs.another")
    store_job(name=NAME, state=state.value)

    assert run_documented_query("state__in") == (not state.is_terminal)


@pytest.mark.parametrize("state", JobState, ids=lambda state: state.label)
def test_documented_schema_query_finds_jobs_in_any_state(state):
    store_job(name="shop.jobs.another", schema="receipt/1")
    store_job(name=NAME, schema="receipt/2")
    assert run_documented_query("schema=") is False

    store_job(name=NAME, schema="receipt/1", state=state.value)
    assert run_documented_query("schema=") is True
