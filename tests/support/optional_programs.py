"""Programs and packages that only some tests need.

Without one, its tests are skipped with a reason that says what to install. Only `.ci/run` fails for that.
"""

from __future__ import annotations

import os
import re
import shutil
from importlib.util import find_spec

import pytest


def require_program(program: str, *, package: str | None = None) -> str:
    """Return a program's path, or skip the test. `package` is its Debian package, if the name differs."""
    path = shutil.which(program, path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"]))
    if path is None:
        pytest.skip(f"needs {program}: install the Debian package {package or program}")
    return path


def require_module(module: str) -> None:
    """Skip the test unless a Python package of the extra `dev` is installed."""
    if find_spec(module) is None:
        pytest.skip(f"needs {module}: install it with `make venv`")


def is_missing_program(reason: str) -> bool:
    """Say whether a test was skipped for something that is not installed."""
    return re.match(r"needs \S+: install ", reason) is not None
