"""The GitHub workflow keeps up with the parts of `make test-slow`."""

import re

from tests.support.database_repeats import TESTS

MAKEFILE = (TESTS.parent / "Makefile").read_text()


def test_the_workflow_runs_every_part():
    workflow = (TESTS.parent / ".github/workflows/tests.yml").read_text()

    in_workflow = re.search(r"part: \[(.*)\]", workflow)[1].split(", ")

    assert in_workflow == re.search(r"^SLOW_PARTS := (.*)", MAKEFILE, re.MULTILINE)[1].split()
