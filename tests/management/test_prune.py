"""``backwave_prune``: what it deletes, and what it only counts."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import partial
from io import StringIO

import pytest
from django.core.management import CommandError, call_command

from django_backwave.core.states import JobState
from django_backwave.management.arguments import parse_days
from django_backwave.models import Attempt, Job
from django_backwave.store.maintenance import retention
from tests.support.factories import ready_job

pytestmark = pytest.mark.django_db


def finished_job(state: JobState, days: float) -> Job:
    """Return a job that ended some days ago, with an attempt."""
    job = ready_job(now=None)
    at = datetime.now(UTC) - timedelta(days=days)
    Job.objects.filter(pk=job.pk).update(state=state.value, finished_at=at)
    Attempt.objects.create(job_id=job.pk, number=1, worker="w", finished_at=at, outcome="succeeded")
    return job


def run_prune_command(*arguments: str) -> str:
    out = StringIO()
    call_command("backwave_prune", *arguments, stdout=out)
    return out.getvalue().strip()


def test_prune_defaults_to_keep_done_and_keep_dead(settings):
    settings.BACKWAVE = {"KEEP_DONE": timedelta(days=7), "KEEP_DEAD": None}
    old = finished_job(JobState.SUCCEEDED, days=8)
    kept = [
        finished_job(JobState.CANCELLED, days=6),
        finished_job(JobState.DEAD_LETTERED, days=400),
        ready_job(now=None),
    ]

    assert run_prune_command() == "Deleted 1 job."

    assert set(Job.objects.values_list("pk", flat=True)) == {job.pk for job in kept}
    assert not Attempt.objects.filter(job_id=old.pk).exists()


def test_done_days_and_dead_days_override_the_settings():
    finished_job(JobState.SUCCEEDED, days=2)
    finished_job(JobState.QUARANTINED, days=2)

    assert run_prune_command("--done-days", "1.125", "--dead-days", "1.5") == "Deleted 2 jobs."


def test_a_dry_run_deletes_nothing():
    finished_job(JobState.SUCCEEDED, days=8)

    assert run_prune_command("--dry-run") == "Would delete 1 job."
    assert Job.objects.count() == 1


def test_prune_continues_after_a_partial_batch(monkeypatch):
    """A slice from which one stays is not full, and not the last."""
    prunes = iter([499, 500, 0])
    monkeypatch.setattr(retention, "prune", lambda **_: next(prunes))

    assert run_prune_command() == "Deleted 999 jobs."


def test_prune_deletes_all_old_jobs_in_batches(monkeypatch):
    monkeypatch.setattr(retention, "prune", partial(retention.prune, limit=2))
    for _ in range(5):
        finished_job(JobState.SUCCEEDED, days=8)

    assert run_prune_command() == "Deleted 5 jobs."


def test_a_wrong_age_is_refused():
    with pytest.raises(CommandError, match="must be a number of days between 0 and 100,000, got '-1'"):
        run_prune_command("--done-days=-1")


@pytest.mark.parametrize("option", ["--done-days", "--dead-days", "--keys-idle-for"])
def test_ambiguous_thousands_separator_is_read_as_a_decimal_with_a_warning(option, capsys):
    run_prune_command(option, "1.125")

    assert capsys.readouterr().err == (
        "Warning: '1.125' is read with a decimal point, as 1.125 days. "
        "Write 1125 if the point separates thousands, or else 1.1250.\n"
    )
    assert [parse_days(text) for text in ("1000", "1.1250", "0.125", "1.5")] == [1000, 1.125, 0.125, 1.5]
    assert capsys.readouterr().err == ""
