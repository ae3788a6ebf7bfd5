"""``keep``: a succeeded job goes by its own time, and nobody takes it for one that never was."""

import json
import secrets
from datetime import timedelta
from io import StringIO
from unittest import mock
from uuid import UUID

import pytest
from django.apps import apps
from django.core.management import call_command
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_backwave import JobState, Resolution, job, operations
from django_backwave.base import ids
from django_backwave.client import discovery, registry
from django_backwave.client.prepared import to_prepared_enqueue
from django_backwave.core.work import AttemptKey
from django_backwave.exceptions import GiveUp, InvalidJob, JobPruned
from django_backwave.models import Job, Key, Log, Operation
from django_backwave.store.enqueue.enqueue import insert_one
from django_backwave.store.maintenance import keep_option, retention
from django_backwave.testing import run_jobs
from django_backwave.worker.database.outages import FailoverDetector
from django_backwave.worker.maintenance.pruner import Pruner
from django_backwave.worker.watched import Watched
from tests.worker.support import make_runtime

pytestmark = pytest.mark.django_db(databases=["default", "other"])

SECRET = "reset/4711"


def send(context, link, fail=False):
    if fail:
        raise GiveUp("no")
    return link


def usual(context, *args):
    return [each.output for each in context.parents()]


@pytest.fixture(autouse=True)
def _own_registry(clock):
    """No other test's worker may find a job with ``keep``."""
    discovery.discover_once()
    clock.move_to(ids.timestamp_of_id(ids.new_id()))  # some deadlines count from the ids
    with mock.patch.object(registry._registry, "_tasks", dict(registry._registry._tasks)):
        yield


def mail_task(**options):
    return job(takes_context=True, **{"keep": 0, "name": 'mail "é"_%'} | options)(send)


def task_without_keep():
    return job(takes_context=True)(usual)


def make_pruner(using="default"):
    shared = make_runtime()
    shared.using = using
    made = Pruner(shared, Watched("poller"))
    made._has_failed = True  # no other thread, which would not see the test's transaction
    return made


def advance_clock_and_prune(clock, made=None, **later):
    clock.advance(**later or {"minutes": 5})
    made = made or make_pruner()
    while made.prune():
        made._has_failed = True


def remaining_ids(using="default"):
    return set(map(str, Job.objects.using(using).values_list("pk", flat=True)))


def tables_containing(text, using="default"):
    models = [each for each in apps.get_app_config("django_backwave").get_models() if each._meta.managed]
    rows = {
        each.__name__: list(each._base_manager.using(using).values())
        for each in models
        if not each._meta.proxy
    }
    return {name for name, found in rows.items() if text in json.dumps(found, default=str)}


def test_keep_prunes_a_succeeded_job_with_its_logs_and_tags(clock):
    sent, stays = mail_task().using(tags=[SECRET]).enqueue(SECRET), task_without_keep().enqueue()
    run_jobs()
    Log.objects.create(id=ids.new_id(), job_id=sent.id, attempt=1, start_number=1, text=SECRET)

    advance_clock_and_prune(clock, seconds=59)
    assert (sent.wait(0), tables_containing(SECRET)) == (SECRET, {"Job", "Log", "Tag"})

    advance_clock_and_prune(clock, seconds=2)
    assert (remaining_ids(), tables_containing(SECRET)) == ({stays.id}, set())
    with pytest.raises(JobPruned, match="it ended succeeded, and was pruned"):
        sent.wait(0)

    advance_clock_and_prune(clock, days=1, minutes=6)
    assert not Operation.objects.exists()


def test_keep_does_not_apply_to_dead_lettered_or_cancelled_jobs(clock):
    dead, cancelled = mail_task().enqueue(SECRET, fail=True), mail_task().enqueue(SECRET)
    operations.cancel([cancelled.id])
    run_jobs(raise_errors=False)

    advance_clock_and_prune(clock, days=6)
    assert remaining_ids() == {dead.id, cancelled.id}
    advance_clock_and_prune(clock, days=2)
    assert remaining_ids() == {dead.id}
    advance_clock_and_prune(clock, days=23)
    assert not remaining_ids()


@pytest.mark.parametrize(("days", "keep_done"), [(2, 7 * 86400), (20, 7 * 86400), (2, None)])
def test_keep_overrides_the_keep_done_setting(clock, settings, days, keep_done):
    settings.BACKWAVE = {"KEEP_DONE": keep_done}
    sent = mail_task(keep=timedelta(days=days)).enqueue(SECRET)
    run_jobs()

    advance_clock_and_prune(clock, days=days, seconds=-1)
    assert remaining_ids() == {sent.id}
    advance_clock_and_prune(clock)
    assert not remaining_ids()


@pytest.mark.parametrize("value", [-1, True, "0", float("nan"), timedelta(days=-1), 1e30])
@pytest.mark.only_on("sqlite")
def test_invalid_keep_raises_invalid_job(value):
    with pytest.raises(InvalidJob, match=r"keep of .*send must be from 0 to"):
        mail_task(keep=value)


def test_keep_applies_to_jobs_stored_under_an_alias(clock):
    sent = mail_task(aliases=["kept_under_its_former_name"]).enqueue(SECRET)
    run_jobs()
    Job.objects.filter(pk=sent.id).update(name="kept_under_its_former_name")

    advance_clock_and_prune(clock)

    assert not remaining_ids()


def test_parent_is_not_pruned_until_its_child_has_run(clock):
    made, parent = make_pruner(), mail_task().enqueue(SECRET)
    child = task_without_keep().using(after=parent, run_after=clock.now + timedelta(hours=1)).enqueue()
    run_jobs()

    advance_clock_and_prune(clock, made, hours=2)
    run_jobs()
    assert child.wait(0) == [SECRET]

    advance_clock_and_prune(clock, made)
    assert remaining_ids() == {child.id}


def test_job_pruned_by_keep_can_still_be_a_parent(clock):
    parent = mail_task().enqueue(SECRET)
    run_jobs()
    advance_clock_and_prune(clock)

    child = mail_task().using(after=parent.id).enqueue("next")
    run_jobs()

    assert child.wait(0) == "next"


def test_key_of_a_job_pruned_by_keep_still_prevents_a_duplicate(clock):
    first = mail_task().using(key="k").enqueue(SECRET)
    run_jobs()
    advance_clock_and_prune(clock)

    again = mail_task().using(key="k").enqueue("other")

    assert (again.id, again.state, remaining_ids()) == (first.id, JobState.SUCCEEDED, set())


def test_prepared_enqueue_does_not_recreate_a_job_pruned_by_keep(clock):
    prepared = mail_task().using(deadline=3600).prepare(SECRET)
    prepared.enqueue()
    run_jobs()
    advance_clock_and_prune(clock)
    assert tables_containing(SECRET) == tables_containing(prepared.digest) == set()

    again = prepared.enqueue()

    assert (again.id, again.state, again.created, remaining_ids()) == (
        prepared.id,
        JobState.SUCCEEDED,
        True,
        set(),
    )
    assert prepared.resolve() is Resolution.APPLIED


def test_enqueue_of_a_job_pruned_by_keep_resolves_as_applied(clock):
    new = mail_task().prepare(SECRET)
    insert_one(new.job, using="default")
    lost = to_prepared_enqueue(new.job, new.backend)
    run_jobs()
    advance_clock_and_prune(clock, minutes=2)

    assert (lost.resolve(), lost.enqueue().state, remaining_ids()) == (
        Resolution.APPLIED,
        JobState.SUCCEEDED,
        set(),
    )


def test_job_pruned_by_keep_is_not_reported_as_a_lost_commit(clock):
    sent, log = mail_task().enqueue(SECRET), mock.Mock()
    run_jobs()
    advance_clock_and_prune(clock)
    failover = FailoverDetector(worker="w", using="default", keep_done=None, keep_dead=None, log=log)

    for job_id, lines in ((UUID(sent.id), 0), (ids.new_id(), 1)):
        failover.last_settled = AttemptKey(job_id, 1), float("inf")
        failover._check_for_lost_commits()
        assert log.call_count == lines


def test_keep_also_prunes_the_outbox_delivery_job(clock, settings):
    settings.BACKWAVE = {"DATABASE": "other"}
    task = mail_task()
    sent = task.using(outbox="default").enqueue(SECRET)
    stays = task_without_keep().using(outbox="default").enqueue({"name": task.job_name})
    run_jobs(database="default")

    advance_clock_and_prune(clock)
    assert (remaining_ids(), tables_containing(SECRET)) == ({stays.id}, set())
    settings.BACKWAVE = {"DATABASE": "default"}
    with pytest.raises(InvalidJob, match="can't come after"):  # the job itself has not run yet
        task_without_keep().using(after=sent.id).enqueue()

    settings.BACKWAVE = {"DATABASE": "other"}
    run_jobs()
    advance_clock_and_prune(clock, make_pruner("other"))
    assert (remaining_ids("other"), tables_containing(SECRET, "other")) == ({stays.id}, set())


def test_superseded_outbox_enqueue_creates_no_job_after_the_newer_is_pruned(clock, settings):
    settings.BACKWAVE = {"DATABASE": "other"}
    price = mail_task().using(key="price", on_conflict="replace", unique_for="pending")
    price.using(outbox="default").enqueue("old")
    clock.advance(seconds=10)
    price.enqueue("new")
    run_jobs()
    advance_clock_and_prune(clock, make_pruner("other"), days=1)

    run_jobs(database="default")

    assert not remaining_ids("other")
    advance_clock_and_prune(clock, make_pruner("other"), days=8)
    assert not Key.objects.using("other").exists()


def test_keep_prunes_recent_jobs_first_and_older_history_incrementally(clock, monkeypatch):
    monkeypatch.setattr(retention, "PAGE_SIZE", 2)
    monkeypatch.setattr(retention, "MAX_PAGES", 1)
    monkeypatch.setattr(secrets, "randbelow", lambda end: 0)
    made, history = make_pruner(), []
    for task, minutes in (
        [(task_without_keep(), 1)] * 4
        + [(mail_task(), 60)]
        + [(task_without_keep(), 1)] * 4
        + [(mail_task(), 1)]
    ):
        history.append(task.enqueue(SECRET).id)
        run_jobs()
        clock.advance(minutes=minutes)

    advance_clock_and_prune(clock, made)
    assert remaining_ids() == set(history[:-1])

    advance_clock_and_prune(clock, made)
    advance_clock_and_prune(clock, made)
    assert remaining_ids() == set(history[:-1]) - {history[4]}


@pytest.mark.parametrize("rule", ["keep", "KEEP_DONE"])
def test_short_lived_workers_prune_a_backlog_behind_jobs_that_stay(rule, clock, monkeypatch):
    monkeypatch.setattr(retention, "PAGE_SIZE", 3)
    monkeypatch.setattr(retention, "MAX_PAGES", 1)
    monkeypatch.setattr(retention, "BATCH_SIZE", 1)
    if rule == "keep":
        kept, prunable = task_without_keep(), mail_task()
    else:
        kept, prunable = mail_task(keep=365 * 86400), task_without_keep()
    history = []
    for task, hours in [(kept, 1)] * 6 + [(kept, 100)] + [(prunable, 1)] * 3:
        history.append(task.enqueue(SECRET).id)
        run_jobs()
        clock.advance(hours=hours)
    clock.advance(seconds=1 if rule == "keep" else make_runtime().keep_done)
    monkeypatch.setattr(secrets, "randbelow", lambda end: end // 2)

    advance_clock_and_prune(clock)

    assert remaining_ids() == set(history[:7])


def test_keep_prunes_a_backlog_larger_than_one_batch(clock, monkeypatch):
    monkeypatch.setattr(retention, "BATCH_SIZE", 2)
    for later in (60, 1):
        for _ in range(7):
            mail_task().enqueue(SECRET)
        run_jobs()
        clock.advance(minutes=later)

    advance_clock_and_prune(clock)

    assert not remaining_ids()


def test_keep_pruner_runs_no_query_if_no_job_uses_keep(django_assert_num_queries):
    task_without_keep()

    with django_assert_num_queries(0):
        assert not keep_option.KeepOptionPruner().prune_next_batch(
            registry.keep_seconds_by_name(), keep_done=None, using="default"
        )


def test_immediately_repeated_keep_prune_does_not_query_jobs(clock):
    search, keeps = keep_option.KeepOptionPruner(), {"mail": 0.0}
    search.prune_next_batch(keeps, keep_done=None, using="default")
    clock.advance(seconds=1)

    with CaptureQueriesContext(connection) as queries:
        search.prune_next_batch(keeps, keep_done=None, using="default")

    assert not [each for each in queries if Job._meta.db_table in each["sql"]]


def test_prune_command_counts_and_deletes_jobs_past_their_keep(clock):
    def said(*arguments):
        call_command("backwave_prune", *arguments, stdout=(out := StringIO()))
        return out.getvalue().strip()

    mail_task().enqueue(SECRET)
    task_without_keep().enqueue()
    run_jobs()
    clock.advance(minutes=2)

    assert (said("--dry-run"), said("--dry-run", "--done-days", "0")) == (
        "Would delete 1 job.",
        "Would delete 2 jobs.",
    )
    assert (said(), len(remaining_ids())) == ("Deleted 1 job.", 1)
