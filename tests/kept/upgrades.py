"""Loads the database that a release has left, and migrates it to today's schema."""

import json
from datetime import UTC, datetime
from pathlib import Path

from django.core.management import call_command

from tests.kept import rows
from tests.store.migrate.releases import RELEASES

#: Just after the last rows of the story, and so before the lease of its running job is over.
DUMP_TIMES = {
    "0.1.0": datetime(2026, 3, 1, 10, 20, 1, tzinfo=UTC),
    "0.2.0": datetime(2026, 3, 1, 11, 20, 1, tzinfo=UTC),
    "0.3.0": datetime(2026, 3, 1, 11, 20, 1, tzinfo=UTC),
    "0.4.0": datetime(2026, 3, 1, 11, 20, 1, tzinfo=UTC),
    "0.5.0": datetime(2026, 3, 1, 11, 20, 1, tzinfo=UTC),
    "0.6.0": datetime(2026, 3, 1, 11, 20, 1, tzinfo=UTC),
    "0.7.0": datetime(2026, 3, 1, 11, 20, 1, tzinfo=UTC),
    "1.0.0": datetime(2026, 3, 1, 11, 20, 1, tzinfo=UTC),
    "1.1.0": datetime(2026, 3, 1, 11, 20, 1, tzinfo=UTC),
    "1.2.0": datetime(2026, 3, 1, 11, 20, 1, tzinfo=UTC),
    "2.0.0": datetime(2026, 3, 1, 11, 20, 1, tzinfo=UTC),
    "2.1.0": datetime(2026, 3, 1, 11, 20, 1, tzinfo=UTC),
}


def stored_rows(release, file="database.jsonl"):
    lines = (Path(__file__).with_name(release) / file).read_text().splitlines()
    return [json.loads(line) for line in lines]


def load_and_migrate(release, file="database.jsonl"):
    """Load a release's rows into its own schema, and migrate them."""
    try:
        call_command("migrate", "django_backwave", RELEASES[release], verbosity=0)
        rows.load(stored_rows(release, file))
    finally:
        call_command("migrate", "django_backwave", verbosity=0)
