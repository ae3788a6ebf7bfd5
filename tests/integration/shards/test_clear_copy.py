"""After ``backwave_clear_copy`` a copy runs nothing of production's, and on production it changes nothing."""

import io
from datetime import timedelta

import pytest
from django.core.management import CommandError, call_command
from django.db import connections
from django.utils import timezone

from django_backwave import JobState, on_shard, operations, schedules
from django_backwave.amqp import publish
from django_backwave.base.internal_signals import jobs_cut_short
from django_backwave.core.states import REQUEUEABLE
from django_backwave.features.schedules import declared
from django_backwave.models import Job, Outgoing, Schedule, Worker
from django_backwave.store.running.heartbeat import register_consumer
from django_backwave.testing import run_jobs
from tests.integration.shards.jobs import report_shard
from tests.integration.shards.support import ALIASES, SHARDED
from tests.support import factories

pytestmark = [*SHARDED]


@pytest.fixture(autouse=True)
def _name_the_outbox(shards, settings):
    settings.BACKWAVE |= {"OTHER_DATABASES": ["other"]}


def run_clear_copy(*arguments):
    out = io.StringIO()
    call_command("backwave_clear_copy", *arguments, stdout=out, stderr=out)
    return out.getvalue()


def test_clear_copy_discards_all_pending_work_and_pauses_schedules(settings, monkeypatch, request):
    settings.BACKWAVE |= {"ON_DEAD_LETTER": "tests.store.latches.handlers.alert", "RABBITMQ": {}}
    monkeypatch.setattr(declared, "_declared", {})
    monkeypatch.setattr(
        declared, "_find_origin", lambda: declared.DeclarationOrigin("shop.jobs", None, at_startup=False)
    )
    declared.schedule(report_shard.using(database="eu"), "0 3 * * *")  # which no worker has seen yet
    with on_shard("eu"):
        running = report_shard.using(queue_name="last try", max_attempts=1).enqueue()
        factories.claim("last try", 1, worker="production:1:a", lease=3600, using="eu", now=None)
        report_shard.using(after=running, if_failed="run_anyway").enqueue()
        report_shard.enqueue().cancel()
        Job.objects.using("eu").filter(pk=report_shard.enqueue().id).update(state=JobState.DEAD_LETTERED)
        schedules.put("digest", report_shard, timedelta(seconds=1))
        publish("orders", "paid", {}, sequence="order-7")
    report_shard.using(outbox="other", database="us").enqueue()
    told = []
    jobs_cut_short.connect(tell := lambda job_ids, **_: told.extend(job_ids))
    request.addfinalizer(lambda: jobs_cut_short.disconnect(tell))

    text = run_clear_copy("--noinput")

    assert f"'eu' (database {connections['eu'].settings_dict['NAME']} on " in text
    assert (
        "cancel and discard: 3\n  dead letters and cancelled jobs to discard: 2\n"
        "  unsent messages to delete: 1\n  schedules to pause: 2\n" in text
    )
    assert "BACKWAVE['RABBITMQ'] is set" in text
    assert (told, Outgoing.objects.using("eu").count()) == ([], 0)
    for using in ("default", "other", *ALIASES):
        assert not operations.requeue_matching(state=REQUEUEABLE, using=using).counts
        assert not Job.objects.using(using).exclude(state=JobState.CANCELLED).exists()
        assert not Schedule.objects.using(using).filter(paused_at=None).exists()
    assert Schedule.objects.using("eu").count() == 2
    assert not run_jobs()


@pytest.mark.parametrize("answer", ["yes", "", "copy"])
def test_clear_copy_requires_typing_copy_to_confirm(monkeypatch, answer):
    job = report_shard.using(database="us").enqueue()
    monkeypatch.setattr("builtins.input", lambda: answer)

    if answer == "copy":
        run_clear_copy()
    else:
        with pytest.raises(CommandError, match="Nothing was changed"):
            run_clear_copy()

    job.refresh()
    assert job.state is (JobState.CANCELLED if answer == "copy" else JobState.READY)


@pytest.mark.parametrize("who", ["worker", "consumer"])
def test_clear_copy_changes_nothing_if_a_worker_or_consumer_is_alive(who):
    job, now = report_shard.using(database="eu").enqueue(), timezone.now()
    if who == "worker":
        row = {"pid": 1, "started_at": now, "seen_at": now, "names": [], "concurrency": 1}
        Worker.objects.using("asia").create(name="web1:1:a", **row)
    else:
        register_consumer("web1:1:a", queues=[], busy_for=None, unacked=0, using="asia")

    with pytest.raises(CommandError, match=r"'asia' .* may be production, because web1:1:a works on it"):
        run_clear_copy("--noinput")

    job.refresh()
    assert job.state is JobState.READY
    assert "asia" not in run_clear_copy("--noinput", "--database", "eu")


def test_clear_copy_refuses_if_an_alias_that_no_setting_names_has_the_tables(settings):
    settings.BACKWAVE = {"SHARDS": ALIASES}
    job = report_shard.using(database="eu").enqueue()

    with pytest.raises(CommandError, match=r"'other' .* may be production. .* --database eu"):
        run_clear_copy("--noinput")

    job.refresh()
    assert job.state is JobState.READY
    assert "Cleared 'other'" in run_clear_copy("--noinput", "--database=eu", "--database=other")


def test_clear_copy_leaves_a_declared_replica_alone(settings, monkeypatch):
    settings.BACKWAVE = {"SHARDS": ALIASES}
    monkeypatch.setitem(connections["other"].settings_dict, "TEST", {"MIRROR": "eu"})

    text = run_clear_copy("--noinput")

    assert "Cleared 'eu'" in text
    assert "'other'" not in text
