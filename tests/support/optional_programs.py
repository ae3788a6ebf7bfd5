"""Programs and packages that only some tests need.

Without one, its tests are skipped with a reason that says what to install. They fail instead if
BACKWAVE_TEST_REQUIRE_PROGRAMS is set, as it is in CI, where a skip would go unnoticed.
"""

from __future__ import annotations

import os
import shutil
import sys
from importlib.util import find_spec
from typing import NoReturn

import pytest


def require_program(program: str, *, package: str | None = None) -> str:
    """Return a program's path, or end the test. `package` is its Debian package, if the name differs."""
    path = shutil.which(program, path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"]))
    if path is None:
        _skip_or_fail(f"needs {program}: install the Debian package {package or program}")
    return path


def require_module(module: str) -> None:
    """End the test unless a Python package of the extra `dev` is installed."""
    # find_spec() raises for a loaded module that has replaced itself, as kombu does.
    if module not in sys.modules and find_spec(module) is None:
        _skip_or_fail(f"needs {module}: install it with `make venv`")


def _skip_or_fail(reason: str) -> NoReturn:
    if os.environ.get("BACKWAVE_TEST_REQUIRE_PROGRAMS"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)
