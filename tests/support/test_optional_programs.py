"""A missing program skips its tests on a developer's machine, and fails them in CI."""

import pytest

from tests.support.optional_programs import require_module, require_program

# Both are caught, or a wrong skip would skip the test itself.
OUTCOMES = (pytest.skip.Exception, pytest.fail.Exception)


@pytest.fixture(params=[("", pytest.skip.Exception), ("1", pytest.fail.Exception)], ids=["developer", "ci"])
def expected_outcome(request, monkeypatch):
    value, outcome = request.param
    monkeypatch.setenv("BACKWAVE_TEST_REQUIRE_PROGRAMS", value)
    return outcome


def test_a_missing_program_ends_the_test_and_names_its_package(expected_outcome):
    with pytest.raises(OUTCOMES, match="needs no-such-program: install the Debian package tools") as raised:
        require_program("no-such-program", package="tools")

    assert raised.type is expected_outcome


def test_a_missing_module_ends_the_test_and_names_the_command(expected_outcome):
    with pytest.raises(OUTCOMES, match="needs no_such_module: install it with `make venv`") as raised:
        require_module("no_such_module")

    assert raised.type is expected_outcome
