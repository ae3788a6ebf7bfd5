"""Tests that fail on purpose, for `test_run.py`; pytest collects this file only where it is named."""

from __future__ import annotations

import os

import pytest

from tests.processes import append, journal


def fail_at_first():
    tries = os.environ["BACKWAVE_TEST_TRIES"]
    append(tries, "tried")
    assert len(journal(tries)) > int(os.environ["BACKWAVE_TEST_FAILURES"])


@pytest.mark.process
@pytest.mark.xdist_group("some")
def test_with_processes(record_property):
    record_property("guarantee", "G2")
    fail_at_first()


def test_without_processes():
    fail_at_first()
