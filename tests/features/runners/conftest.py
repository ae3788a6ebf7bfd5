"""Lets the tests of runners run with fresh ones and with forks."""

import sys

import pytest

from tests.features.runners import support


@pytest.fixture(params=["fresh", "fork"][: 1 + (sys.platform == "linux")])
def start_method(request, monkeypatch):
    """Run a test with each way in which runners start."""
    monkeypatch.setitem(support.START_METHOD_ENVIRONMENT, "BACKWAVE_TEST_RUNNER_START", request.param)
    return request.param
