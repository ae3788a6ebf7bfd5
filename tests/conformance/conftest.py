"""Each test here bears the number of a guarantee, and skips for nothing but a named capability."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.conformance.capabilities import missing_capabilities, skip_reason
from tests.support.databases import chosen_database

HERE = Path(__file__).parent


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Hold the tests of this folder to these rules, and hand their numbers to `GuaranteeCounts`."""
    for item in items:
        if HERE in item.path.parents:
            item.user_properties.append(("guarantee", guarantee_of(item)))
            needed = [name for marker in item.iter_markers("needs") for name in marker.args]
            if missing := missing_capabilities(tuple(needed), chosen_database()):
                item.add_marker(pytest.mark.skip(reason=skip_reason(missing)))


def guarantee_of(item: pytest.Item) -> str:
    """Return the guarantee that a test is marked with: it must be the one that its file is named for."""
    marker = item.get_closest_marker("guarantee")
    if marker is None:
        raise pytest.UsageError(
            f"{item.nodeid} holds no guarantee. Mark it, or its file, with guarantee(number)."
        )
    [number] = marker.args
    named = guarantee_in_file_name(item.path.stem)
    if number != named:
        raise pytest.UsageError(f"{item.nodeid} is marked {number}, and stands in the file of {named}.")
    return str(number)


def guarantee_in_file_name(stem: str) -> str:
    """Return the guarantee that a file is named for: G4 for `test_g04_the_fence`, else its word."""
    numbered = re.match(r"test_g(\d\d)_", stem)
    return f"G{int(numbered[1])}" if numbered else stem.removeprefix("test_")
