"""Reads the project's own source files, to find jobs in modules that were never imported."""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from django.apps import apps

_BACKWAVE_ROOT = Path(__file__).parents[1]
_TEST_MODULE_PATTERN = re.compile(r"(^|\.)(tests?|testing|conftest|tests?_\w+|\w+_tests?)(\.|$)")


def is_test_module(module: str) -> bool:
    """Whether a module belongs to the tests, by its name."""
    return bool(_TEST_MODULE_PATTERN.search(module))


def is_project_path(path: Path) -> bool:
    """Whether a path belongs to the project, and not to an installed library or to django_backwave."""
    return not ({"site-packages", "dist-packages"} & set(path.parts) or path.is_relative_to(_BACKWAVE_ROOT))


def app_sources() -> Iterator[tuple[str, str]]:
    """Yield the name and the source of each module in the project's own apps, except for tests."""
    roots = {Path(config.path): config.name for config in apps.get_app_configs()}
    for root in filter(is_project_path, roots):
        for folder, inner, files in root.walk():
            inner[:] = [
                each
                for each in inner
                if each in ("jobs", "tasks") or (folder / each / "__init__.py").exists()
                if each != "migrations" and not is_test_module(each) and folder / each not in roots
            ]
            for path in (folder / each for each in files if each.endswith(".py")):
                parts = path.relative_to(root).with_suffix("").parts
                if not is_test_module(module := ".".join([roots[root], *parts]).removesuffix(".__init__")):
                    with suppress(OSError):
                        yield module, path.read_text(encoding="utf-8", errors="replace")


def find_modules_using_decorator(sources: Mapping[str, str], package: str, decorator: str) -> list[str]:
    """Return the modules whose source uses a package's decorator without a ``backend=`` argument."""
    imports = re.compile(rf"^from {package}[\w.]* import (\([^)]*|.*)\b{decorator}\b(?! as)", re.MULTILINE)
    uses = re.compile(rf"^@{decorator}\b(?!.*backend=)", re.MULTILINE)
    return [
        module
        for module, text in sources.items()
        if f"@{decorator}" in text and imports.search(text) and uses.search(text)
    ]
