"""A worker refuses to start beside a living worker of 0.x or 1.x, and beside no other."""

from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.core.management import CommandError
from django.db.models import F
from django.utils import timezone

from django_backwave import JobState
from django_backwave.management.worker import older_workers
from django_backwave.models import Worker
from django_backwave.store.running.heartbeat import register_worker
from tests.support.processes import running_command, wait_until
from tests.worker import support

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.repeat_on("postgres", "mysql")]

NAME = "web1:7:abcd"


def write_worker_row(version="1.2.0", name=NAME):
    facts = {"host": "web1", "pid": 7, "queues": None, "names": [], "concurrency": 1}
    register_worker(name=name, started_at=timezone.now(), version=version, using="default", **facts)
    Worker.objects.filter(name=name).update(seen_at=timezone.now() + timedelta(hours=1))  # outlasts the test


def beat():
    Worker.objects.filter(name=NAME).update(seen_at=F("seen_at") + timedelta(seconds=10))


def fall_silent():
    Worker.objects.filter(name=NAME).update(seen_at=timezone.now() - timedelta(minutes=1))


@pytest.fixture
def meanwhile(monkeypatch):
    """What happens in each pause of the check. A pause for which the list has nothing fails the test."""
    events = []
    monkeypatch.setattr(older_workers, "time", SimpleNamespace(sleep=lambda _: events.pop(0)()))
    yield events
    assert not events


@pytest.mark.parametrize("version", ["0.7.0", "1.2.0", "1.1.0.dev2"])
def test_living_older_worker_is_named_with_the_remedy(meanwhile, version):
    write_worker_row(version)
    meanwhile += [lambda: None, beat]

    with pytest.raises(CommandError, match=rf"{NAME} runs version {version} .* Stop all workers older"):
        older_workers.refuse_older_workers("default")


def test_older_worker_that_starts_during_the_wait_is_alive(meanwhile):
    write_worker_row()
    meanwhile.append(lambda: write_worker_row(name="web1:8:ef01"))

    with pytest.raises(CommandError, match="web1:8:ef01"):
        older_workers.refuse_older_workers("default")


@pytest.mark.parametrize(
    "end", [fall_silent, lambda: Worker.objects.all().delete()], ids=["killed", "stopped"]
)
def test_older_worker_that_has_just_ended_only_delays_the_start(meanwhile, caplog, end):
    write_worker_row()
    meanwhile += [lambda: None, end]

    older_workers.refuse_older_workers("default")

    assert f"action=waiting_to_start worker={NAME} version=1.2.0" in caplog.text


def test_dead_older_worker_whose_row_is_dated_in_the_future_only_delays_the_start(meanwhile):
    write_worker_row()
    meanwhile += [lambda: None] * 30

    older_workers.refuse_older_workers("default")


def test_long_dead_older_worker_does_not_delay_the_start(meanwhile, caplog):
    write_worker_row()
    fall_silent()

    older_workers.refuse_older_workers("default")

    assert not caplog.text


@pytest.mark.parametrize("version", ["2.0.0", "2.1.0.dev1", "10.1.0"])
def test_later_versions_run_side_by_side(meanwhile, caplog, version):
    write_worker_row(version)

    older_workers.refuse_older_workers("default")

    assert not caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [(), ("--processes", "2")], ids=["alone", "supervised"])
def test_command_exits_with_1_and_runs_no_job(tmp_path, arguments):
    write_worker_row()
    job = support.enqueue("write_to_journal", tmp_path / "journal", "paid")

    with running_command("backwave_worker", *arguments, DJANGO_SETTINGS_MODULE=support.SETTINGS) as process:
        wait_until(lambda: beat() or process.lines_with("Stop all workers older than 2.0"), what=process)
        assert process.wait() == 1

    assert (support.reload_job(job).job_state, support.reload_job(job).attempt) == (JobState.READY, 0)
