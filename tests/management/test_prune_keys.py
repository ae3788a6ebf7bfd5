"""``backwave_prune`` and keys: what it forgets by itself, and what with ``--keys-idle-for`` alone."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from io import StringIO

import pytest
from django.core.management import CommandError, call_command

from django_backwave.models import Job, Key
from django_backwave.store.maintenance import retention
from tests.store.keyed_jobs import claim_and_settle, enqueue, keyed_job

pytestmark = pytest.mark.django_db


def create_old_keyed_jobs(*windows: str | float, days: float = 8) -> None:
    """Run a job for each window, under the keys "k0", "k1" …, so many days ago."""
    at = datetime.now(UTC) - timedelta(days=days)
    enqueue(*(keyed_job(f"k{number}", window=window) for number, window in enumerate(windows)), now=at)
    for _ in windows:
        claim_and_settle(now=at)


def run_prune_command(*arguments: str) -> str:
    out = StringIO()
    call_command("backwave_prune", *arguments, stdout=out)
    return out.getvalue().strip()


def remaining_keys() -> list[str]:
    return sorted(Key.objects.values_list("key", flat=True))


def test_prune_deletes_expired_keys_with_their_jobs():
    create_old_keyed_jobs("forever", "unfinished", 3600.0, 30 * 24 * 3600.0)

    assert run_prune_command() == "Deleted 4 jobs. Forgot 2 keys."

    assert remaining_keys() == ["k0", "k3"]
    assert run_prune_command() == "Deleted 0 jobs."


def test_keys_idle_for_deletes_idle_forever_keys_but_not_unexpired_ones():
    """A window that is not over yet is kept all the same."""
    create_old_keyed_jobs("forever", "forever", 30 * 24 * 3600.0)
    enqueue(key="k1", now=datetime.now(UTC))

    assert run_prune_command("--keys-idle-for", "9") == "Deleted 3 jobs."
    assert run_prune_command("--keys-idle-for", "7.5") == "Deleted 0 jobs. Forgot 1 key."
    assert remaining_keys() == ["k1", "k2"]
    assert run_prune_command("--keys-idle-for", "0") == "Deleted 0 jobs. Forgot 1 key."
    assert remaining_keys() == ["k2"]


def test_a_key_with_a_job_is_never_forgotten():
    create_old_keyed_jobs("forever", "unfinished", days=3)

    assert run_prune_command("--keys-idle-for", "0") == "Deleted 0 jobs."
    assert Job.objects.count() == Key.objects.count() == 2


def test_a_dry_run_counts_keys_of_which_no_job_is_left():
    create_old_keyed_jobs("forever", "unfinished")
    assert run_prune_command("--dry-run", "--keys-idle-for", "1") == "Would delete 2 jobs."
    Job.objects.all().delete()
    Key.objects.update(settled_as=3)

    assert run_prune_command("--dry-run") == "Would delete 0 jobs. Would forget 1 key."
    assert (
        run_prune_command("--dry-run", "--keys-idle-for", "1") == "Would delete 0 jobs. Would forget 2 keys."
    )
    assert len(remaining_keys()) == 2


def test_jobs_and_keys_are_pruned_over_several_batches(monkeypatch):
    monkeypatch.setattr(retention, "BATCH_SIZE", 2)
    create_old_keyed_jobs(*["forever"] * 5)

    assert run_prune_command("--keys-idle-for", "1") == "Deleted 5 jobs. Forgot 5 keys."


@pytest.mark.parametrize("given", ["-1", "x", "100001", "nan"])
def test_a_wrong_age_is_refused(given):
    with pytest.raises(CommandError, match="must be a number of days between 0 and 100,000"):
        run_prune_command(f"--keys-idle-for={given}")
