"""What a release consists of fits together."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from hatchling.builders.sdist import SdistBuilder

import django_backwave

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def test_the_changelog_begins_with_this_version() -> None:
    version = django_backwave.__version__
    first = (ROOT / "CHANGELOG.md").read_text().split("\n## [")[1]

    is_unreleased = ".dev" in version
    assert first.startswith("Unreleased]" if is_unreleased else f"{version}]")
    assert not is_unreleased or f"`{version}`" in first


def test_sdist_includes_makefile_inputs_and_excludes_build_artifacts() -> None:
    builder = SdistBuilder(str(ROOT))
    files = {file.relative_path for file in builder.recurse_included_files()}
    named = set(re.findall(r"(?:example_project|tests)/[\w/]+\.py", (ROOT / "Makefile").read_text()))

    assert builder.metadata.version == django_backwave.__version__
    assert "example_project/manage.py" in named
    assert files >= named | {"Makefile", ".ci/run", "docs/conf.py", "example_project/var/.gitignore"}
    assert [file for file in files if file.startswith((".venv", "build/")) or file.endswith(".pyc")] == []
    assert not builder.config.include_path("example_project/var/shop.log")


def test_package_says_that_it_is_typed() -> None:
    assert (Path(django_backwave.__file__).parent / "py.typed").is_file()


def test_dependencies_have_no_upper_bound() -> None:
    groups = [PROJECT["dependencies"], *PROJECT["optional-dependencies"].values()]

    assert [line for group in groups for line in group if "<" in line or "==" in line] == []
