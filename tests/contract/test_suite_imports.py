"""No file imports from a test module, so each of those can be moved, split or deleted by itself."""

import ast
import re

import pytest

from tests.support.database_repeats import TESTS


def imports_of_test_modules(source):
    """Return the dotted paths that a source imports from modules named `test_*`."""
    paths = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            paths += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            paths += [f"{'.' * node.level}{node.module or ''}.{alias.name}" for alias in node.names]
    return [path for path in paths if re.match(r"(tests)?(\.\w*)*\.test_", path)]


def test_no_file_imports_from_a_test_module():
    files = [*TESTS.rglob("*.py"), *(TESTS.parent / "benchmarks").rglob("*.py")]

    found = [f"{file}: {path}" for file in files for path in imports_of_test_modules(file.read_bytes())]

    assert found == [], "Move what is shared into the folder's support.py or conftest.py."


@pytest.mark.parametrize(
    "source",
    [
        "import tests.store.test_fence",
        "from tests.store import test_fence as fence",
        "from tests.store.test_fence import pytestmark",
        "from .test_fence import pytestmark",
        "def helper():\n    from . import test_fence",
    ],
)
def test_each_form_of_import_is_found(source):
    assert len(imports_of_test_modules(source)) == 1
