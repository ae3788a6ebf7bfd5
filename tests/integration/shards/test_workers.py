"""One command serves all shards, and one that is away or silent holds up no other."""

import os
import re
import signal
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from itertools import cycle, pairwise

import pytest
from django.db import OperationalError, connections, transaction
from django.utils import timezone

from django_backwave.base.ids import new_id
from django_backwave.core.outcome import NO_RUNNER_CAUSE
from django_backwave.core.states import UNFINISHED
from django_backwave.models import Job
from django_backwave.monitoring import health
from tests.app.models import Entry
from tests.integration.shards.jobs import (
    forward_through_shards,
    pay,
    report_shard,
    report_shard_in_runner,
    snooze_for_a_second,
    tick,
)
from tests.integration.shards.support import ALIASES, SHARDED, entry_keys
from tests.support import processes
from tests.support.factories import claim
from tests.support.processes import wait_until
from tests.worker.support import UNUSED_PID, local_worker_name

pytestmark = [*SHARDED, pytest.mark.slow, pytest.mark.repeat_on("postgres")]

on_a_server = pytest.mark.only_on("postgres", "mysql")
*OTHERS, LAST = ALIASES


def running_shard_workers(shards, *arguments, **environment):
    return processes.running_command(
        "backwave_worker", "--shard", "all", *arguments, **shards.environment | environment
    )


def run_command_on_shards(shards, *arguments, **environment):
    # A drain of all shards starts a process for each of them, and again in each round.
    deadline = len(ALIASES) * processes.WAIT_TIMEOUT
    return processes.run_command(*arguments, deadline=deadline, **shards.environment | environment)


def worker_pids(process, alias):
    """Return the process ids of a shard's workers, the newest last."""
    lines = process.lines_with("action=worker_started", f"database={alias} ")
    return [int(re.search(r"worker=\S+?:(\d+)", line)[1]) for line in lines]


def test_take_over_frees_a_dead_workers_jobs_on_each_shard(shards):
    results = {alias: report_shard.using(database=alias).enqueue() for alias in ("eu", "us")}
    for alias in results:
        assert claim("default", 1, worker=local_worker_name(UNUSED_PID), lease=3600, using=alias, now=None)

    drain = run_command_on_shards(shards, "backwave_worker", "--shard", "eu,us", "--drain", "--take-over")

    assert drain.code == 0, drain
    assert [each.wait(0) for each in results.values()] == ["eu", "us"]


def test_a_drain_follows_jobs_from_shard_to_shard_and_into_runners(shards):
    forward_through_shards.using(database="asia").enqueue("us", "eu")
    snooze_for_a_second.using(database="africa").enqueue()  # it is due again in each round
    results = [
        report_shard.using(database="default").enqueue(),
        report_shard.using(database="us").enqueue(),
        report_shard_in_runner.using(database="eu").enqueue(),
    ]

    drain = run_command_on_shards(shards, "backwave_worker", "--shard", "all", "--drain")

    assert drain.code == 0, drain
    assert [each.wait(0) for each in results] == [None, "us", "eu"]
    assert results[2].log().endswith(": apart\n")
    assert [entry_keys(alias) for alias in ALIASES] == [["hop:0"], ["hop:1"], ["hop:2"], []]


def test_a_drain_fails_if_one_shard_has_a_job_that_got_no_runner(shards):
    result = report_shard_in_runner.using(database="eu").enqueue()
    soon = timezone.now() + timedelta(seconds=50)  # as a hand-back leaves it
    Job.objects.using("eu").update(first_due_at=timezone.now(), due_at=soon, cause=NO_RUNNER_CAUSE)

    drain = run_command_on_shards(shards, "backwave_worker", "--shard", "all", "--drain")

    assert drain.code == 1, drain
    assert drain.lines_with("action=drain_incomplete", result.id)


def test_worker_without_shard_option_warns_that_it_serves_only_one_shard(shards):
    plain, told = (
        run_command_on_shards(shards, "backwave_worker", "--drain", *more)
        for more in ((), ("--shard", "default"))
    )

    assert plain.lines_with("WARNING", "action=one_shard", "database=default", "--shard all")
    assert (told.code, told.lines_with("action=one_shard")) == (0, [])


@contextmanager
def kill_workers_periodically(process):
    """Kill a child every two seconds, each shard's in turn."""
    over = threading.Event()

    def kill():
        for alias in cycle(ALIASES):
            with suppress(ProcessLookupError):
                os.kill(worker_pids(process, alias)[-1], signal.SIGKILL)
            if over.wait(2):
                return

    killer = threading.Thread(target=kill)
    killer.start()
    try:
        yield
    finally:
        over.set()
        killer.join()


def place_orders(aliases, number):
    for alias in aliases:
        with transaction.atomic(using=alias):
            Entry.objects.using(alias).create(key=f"order:{alias}{number}")
            pay.enqueue(f"{alias}{number}")


def all_jobs_finished(aliases):
    return not any(Job.objects.using(alias).filter(state__in=UNFINISHED).exists() for alias in aliases)


def pay_orders_under_faults(shards, *, each, away_for, children):
    """Pay orders while children are killed and the last shard is away for a time."""
    with running_shard_workers(shards, "--processes", str(children), "--poll", "0.2") as process:
        wait_until(
            lambda: all(len(worker_pids(process, alias)) >= children for alias in ALIASES), what=process
        )
        with ExitStack() as away:
            with kill_workers_periodically(process):
                for number in range(each):
                    place_orders([LAST], number)
                away.enter_context(shards.last_away())
                for number in range(each):
                    place_orders(OTHERS, number)
                    time.sleep(away_for / each)
            wait_until(lambda: all_jobs_finished(OTHERS), what=process)
        wait_until(lambda: all_jobs_finished([LAST]), what=process)
        process.wait_for("action=child_died")
        process.send(signal.SIGTERM)
        process.wait()
    for alias in ALIASES:
        assert entry_keys(alias, "paid") == sorted(f"paid:{alias}{number}" for number in range(each))


def longest_gap_between_jobs(alias):
    ends = sorted(Job.objects.using(alias).values_list("finished_at", flat=True))
    return max(later - earlier for earlier, later in pairwise(ends)).total_seconds()


def test_each_order_is_paid_once_in_its_shard(shards):
    pay_orders_under_faults(shards, each=30, away_for=4, children=1)


def test_2000_orders_are_each_paid_once_despite_a_shard_outage(shards):
    pay_orders_under_faults(shards, each=500, away_for=20, children=2)

    pauses = {alias: longest_gap_between_jobs(alias) for alias in OTHERS}
    print(f"The longest pauses: {pauses}")


@pytest.mark.parametrize("occurrences", [4, 30])
def test_each_occurrence_makes_one_job(shards, occurrences):
    def ticks(alias):
        return [row.payload["kwargs"]["at"] for row in Job.objects.using(alias).filter(name=tick.job_name)]

    with running_shard_workers(shards, BACKWAVE_TEST_TICKS="1") as process:
        for alias in ALIASES:
            process.wait_for("action=worker_started", f"database={alias} ")
        before = len(ticks("default"))
        wait_until(lambda: len(ticks("default")) >= before + occurrences, what=process)
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    made = [at for alias in ("default", *ALIASES) for at in ticks(alias)]
    assert sorted(made) == sorted(set(ticks("default")))


@on_a_server
@pytest.mark.parametrize("how", ["last_away", "last_silent"])
def test_supervisor_runs_without_an_unreachable_shard_and_serves_it_on_recovery(shards, how, tmp_path):
    late, alive = report_shard.using(database=LAST).enqueue(), tmp_path / "alive"
    arguments = ("--shard", f"{LAST},eu", "--heartbeat-file", str(alive))
    with (
        getattr(shards, how)(),
        processes.running_command("backwave_worker", *arguments, **shards.environment) as process,
    ):
        process.wait_for("action=child_not_started", f"shard={LAST}")
        for handler in (report_shard, report_shard_in_runner):
            assert handler.using(database="eu").enqueue().wait(processes.WAIT_TIMEOUT) == "eu"
        assert run_command_on_shards(shards, "backwave_prune", "--shard", "eu").code == 0
        os.kill(worker_pids(process, "eu")[0], signal.SIGKILL)
        alive.unlink(missing_ok=True)
        wait_until(lambda: len(worker_pids(process, "eu")) == 2 and alive.exists(), what=process)
        shards.proxy.restore()

        assert late.wait(processes.WAIT_TIMEOUT) == LAST
        process.send(signal.SIGTERM)
        assert process.wait() == 0


@on_a_server
def test_unresponsive_shard_blocks_no_slots_or_restarts_of_other_shards(shards):
    arguments = ("--shard", f"eu,{LAST}", "--concurrency", "2")
    with processes.running_command("backwave_worker", *arguments, **shards.environment) as process:
        for alias in ("eu", LAST):
            process.wait_for("action=worker_started", f"database={alias} ")
        with shards.last_silent():
            sent = [report_shard.using(outbox="eu", database=LAST).enqueue() for _ in range(4)]
            process.wait_for("action=delivery_put_off")
            os.kill(worker_pids(process, LAST)[0], signal.SIGKILL)
            process.wait_for("action=child_died", f"shard={LAST}")
            os.kill(worker_pids(process, "eu")[0], signal.SIGKILL)
            assert report_shard.using(database="eu").enqueue().wait(processes.WAIT_TIMEOUT) == "eu"

        assert [each.wait(processes.WAIT_TIMEOUT) for each in sent] == [LAST] * 4
        process.send(signal.SIGTERM)
        process.wait()


@on_a_server
def test_get_result_health_and_status_time_out_on_an_unresponsive_shard(shards, settings):
    settings.BACKWAVE = {"SHARDS": ALIASES[::-1]}
    result = report_shard.using(database="eu").enqueue()
    if connections[LAST].vendor == "postgresql":  # there even a query that is under way is cut off
        report_shard.get_result(result.id)
    else:
        time.sleep(2.5)  # until the last answer no longer counts
    health.concern_cache.found.clear()
    with shards.last_silent():
        assert report_shard.get_result(result.id).database == "eu"
        with pytest.raises(OperationalError, match=f"'{LAST}' has not answered"):
            report_shard.get_result(str(new_id()))
        told = health.find_problems({})
        status = run_command_on_shards(shards, "backwave_status", "--shard", "all")
    health.concern_cache.found.clear()

    assert [each for each in told if "does not answer" in each] == [f"{LAST}: The database does not answer."]
    assert (status.code, len(status.lines_with("has not answered"))) == (1, 1)


def test_supervisor_exits_if_a_job_module_cannot_be_imported(shards):
    with running_shard_workers(shards, BACKWAVE_TEST_MODULES="tests.no_such_module") as process:
        assert process.wait() == 1

    assert len(process.lines_with("action=child_not_started")) == 1
