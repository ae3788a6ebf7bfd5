"""Writes what a release stores into `tests/kept/VERSION/`. Run it once, on the release's commit:

    .venv/bin/python -m tests.kept VERSION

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
from unittest import mock

import django
from django.core.management import call_command


def database():
    from django_backwave.testing import virtual_clock
    from tests.kept import rows, story

    call_command("migrate", run_syncdb=True, verbosity=0)  # a prune asks the tables that point at jobs
    with virtual_clock(datetime(2026, 3, 1, 10, 20, tzinfo=UTC)) as clock:
        story.write_rows(clock)
    return rows.dump()


def chain():
    """Return a database of its own, because only the tests with a Celery app can run these jobs."""
    from django.test import override_settings

    from django_backwave.client import discovery
    from django_backwave.testing import inline_worker, run_jobs, virtual_clock
    from tests.contrib.celery.project import add
    from tests.kept import rows, story

    call_command("migrate", verbosity=0)
    call_command("flush", interactive=False)
    with (
        override_settings(BACKWAVE={"CELERY_APP": "tests.contrib.celery.project"}),
        virtual_clock(datetime(2026, 3, 1, 11, 20, tzinfo=UTC)),
        mock.patch.object(inline_worker, "new_name", return_value=story.WORKER),
        mock.patch("celery.app.amqp.anon_nodename", return_value="gen7@shop-1"),
    ):
        discovery.discover()
        (add.s(1, 2) | add.s(3) | add.s(4)).delay()
        run_jobs(limit=1)  # the second step now waits, and carries the third
    return rows.dump()


def values():
    from tests.kept.values import VALUES, serialized_texts

    pickles = {name: base64.b64encode(pickle.dumps(made())).decode() for name, made in VALUES.items()}
    return json.dumps({"pickles": pickles, "texts": serialized_texts()}, indent=1) + "\n"


def live_objects():
    from tests.kept.live_objects import make_live_objects

    call_command("migrate", verbosity=0)
    call_command("flush", interactive=False)
    objects = make_live_objects()
    pickles = {name: base64.b64encode(pickle.dumps(each)).decode() for name, each in objects.items()}
    return json.dumps({"django": django.VERSION[:2], "pickles": pickles}, indent=1) + "\n"


with TemporaryDirectory() as scratch:
    os.environ.update(
        DJANGO_SETTINGS_MODULE="tests.settings",
        BACKWAVE_TEST_DATABASE="sqlite",
        BACKWAVE_TEST_FOLDER=scratch,
        BACKWAVE_TEST_CELERY_FOLDER=scratch,
    )
    django.setup()
    folder = Path(__file__).with_name(sys.argv[1])
    folder.mkdir(exist_ok=True)
    makers = {
        "database.jsonl": database,
        "values.json": values,
        "live_objects.json": live_objects,
        "celery.jsonl": chain,
    }
    for name, make in makers.items():
        if not (file := folder / name).exists():
            file.write_text(make())
