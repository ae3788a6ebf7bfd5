"""The example of `run_jobs_immediately()` in testing.md runs as the page shows it."""

from django.db import transaction

from tests.docs.code_blocks import find_code_block
from tests.testing.handlers import note


def test_the_example_collects_the_run_of_an_order(db):
    names = {"place_order": transaction.atomic(lambda email, total: note.enqueue(email))}
    exec(find_code_block("testing.md", "run_jobs_immediately() as runs"), names)  # noqa: S102

    names["test_an_order_sends_its_receipt"](db)
