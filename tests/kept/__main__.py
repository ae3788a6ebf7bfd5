"""Writes what a release stores into `tests/kept/VERSION/`. Run it once for each release, with its code:

    git archive COMMIT django_backwave | tar -x -C /tmp/release
    PYTHONPATH=/tmp/release:. .venv/bin/python -P -m tests.kept VERSION

It adds the files that are missing. Those that exist must go on loading, so it never replaces one.
"""

import base64
import json
import os
import pickle
import sys
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

import django
from django.core.management import call_command


def database():
    from django_backwave.testing import virtual_clock
    from tests.kept import rows, story

    call_command("migrate", verbosity=0)
    with virtual_clock(datetime(2026, 3, 1, 10, 20, tzinfo=UTC)) as clock:
        story.tell(clock)
    return rows.dump()


def values():
    from tests.kept.values import VALUES, texts

    pickles = {name: base64.b64encode(pickle.dumps(made())).decode() for name, made in VALUES.items()}
    return json.dumps({"pickles": pickles, "texts": texts()}, indent=1) + "\n"


with TemporaryDirectory() as scratch:
    os.environ.update(
        DJANGO_SETTINGS_MODULE="tests.settings", BACKWAVE_TEST_DATABASE="sqlite", BACKWAVE_TEST_FOLDER=scratch
    )
    django.setup()
    folder = Path(__file__).with_name(sys.argv[1])
    folder.mkdir(exist_ok=True)
    for file, make in ((folder / "database.jsonl", database), (folder / "values.json", values)):
        if not file.exists():
            file.write_text(make())
