"""What earlier code stored loads as what today's code makes, and documented import paths stay."""

from __future__ import annotations

import base64
import json
import pickle
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import django_backwave
from django_backwave import JobHandle, PreparedEnqueue
from tests.api.handlers import echo
from tests.kept.values import KEPT, VALUES, handle, named_by, plain, prepared

KNOWN = json.loads(KEPT.read_text())
ROOT = Path(__file__).parents[2]
IMPORT = re.compile(r"^ *from (django_backwave[\w.]*) import (\([^)]*\)|.*)", re.MULTILINE)


def test_the_public_names_are_these() -> None:
    assert sorted(django_backwave.__all__) == sorted(
        [*KNOWN["paths"]["django_backwave"], "Limit", "SlowDown", "awhy", "first_time", "schedule", "why"]
    )


@pytest.mark.parametrize("module", KNOWN["paths"])
def test_a_documented_path_stays(module: str) -> None:
    here = import_module(module)

    assert [name for name in KNOWN["paths"][module] if not hasattr(here, name)] == []


def test_documents_import_no_other_path() -> None:
    pages = [ROOT / "README.md", *(ROOT / "docs").glob("*.md")]
    shown = {module for page in pages for module, _ in IMPORT.findall(page.read_text())}

    assert shown <= KNOWN["paths"].keys()


@pytest.mark.parametrize("name", KNOWN["pickles"])
def test_an_earlier_pickle_loads(name: str) -> None:
    loaded = pickle.loads(base64.b64decode(KNOWN["pickles"][name]))  # noqa: S301 - our own

    assert plain(loaded) == plain(VALUES[name]())


@pytest.mark.slow
def test_an_earlier_pickle_loads_first_of_all() -> None:
    """No other import has made its modules ready, as in a process that only reads a cache."""
    code = (
        "import base64, json, os, pickle, sys, django\n"
        "os.environ['DJANGO_SETTINGS_MODULE'] = 'tests.settings'\n"
        "django.setup()\n"
        "pickle.loads(base64.b64decode(json.load(open(sys.argv[1]))['pickles'][sys.argv[2]]))"
    )
    for name in KNOWN["pickles"]:
        subprocess.run([sys.executable, "-c", code, str(KEPT), name], check=True, cwd=ROOT)


def test_earlier_texts_load() -> None:
    assert plain(JobHandle.loads(KNOWN["texts"]["handle"])) == plain(handle())
    assert PreparedEnqueue.loads(KNOWN["texts"]["prepared"]) == prepared()


def test_texts_are_written_as_before() -> None:
    """A handle or a prepared enqueue may be compared, or looked up, by its text."""
    assert {"handle": handle().dumps(), "prepared": prepared().dumps()} == KNOWN["texts"]


@pytest.mark.parametrize("name", VALUES)
def test_a_new_pickle_names_only_what_the_release_before_has(name: str) -> None:
    assert named_by(pickle.dumps(VALUES[name]())) <= set(KNOWN["loadable"])


@pytest.mark.django_db
def test_the_results_of_a_real_batch_name_only_what_the_release_before_has() -> None:
    pickled = pickle.dumps(django_backwave.enqueue_many(echo.using(tags=["vip"]), [((7,), {})]))

    assert named_by(pickled) <= set(KNOWN["loadable"])
    assert pickle.loads(pickled)[0].tags == ("vip",)  # noqa: S301
