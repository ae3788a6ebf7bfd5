"""The benchmarks' own arithmetic and instruments: figures, options, report, clocks and counts."""

from __future__ import annotations

import ast
import re
import select
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, cast

import pytest

from benchmarks import __main__ as benchmarks
from benchmarks import (
    apps,
    contestants,
    costs,
    cpu,
    enqueue_cases,
    environment,
    figures,
    low_rate_load,
    options,
    processes,
    report,
)
from benchmarks.__main__ import MEASURES
from benchmarks.client import Client, run_coroutine
from benchmarks.failures.scenarios import SCENARIOS
from benchmarks.failures.setups import SETUPS
from benchmarks.failures.verdict import verdict
from benchmarks.harness import LOG_NAME, Harness, Sandbox
from benchmarks.measures import (
    coroutines,
    drain,
    enqueue,
    failures,
    job_overhead,
    large_tables,
    low_rate_cost,
    memory,
    pickup,
    request,
    shards,
    startup,
    steady_latency,
    steps,
)
from benchmarks.merge_reports import SETUP_TITLE, split_sections
from benchmarks.paths import BENCHMARKS_DIR, REQUIREMENTS
from benchmarks.proxy import HOST, MysqlStatementCounter, PostgresStatementCounter, Proxy, StatementCounter
from benchmarks.timestamps import TimestampFile, TimestampRecorder
from django_backwave.core.driver import driver
from tests.support.optional_programs import require_program
from tests.support.processes import wait_until

if TYPE_CHECKING:
    from benchmarks.processes import Workers
    from benchmarks.server import PostgresDatabases
    from tests.support.postgres_server import PostgresServer


def make_drain_result(contestant: str, processes: int, rate: float) -> dict[str, object]:
    return {
        "contestant": contestant,
        "processes": processes,
        "rate": rate,
        "memory": [50.0],
        "jobs": 2000,
        "seconds": 2000 / rate,
        "settings": drain.TUNED,
        "job": drain.EMPTY_JOB,
    }


def test_medians_and_ratios_leave_out_what_is_missing() -> None:
    assert figures.median([3.0, None, 1.0]) == 2.0
    assert figures.median([None]) is None
    assert figures.ratio(3.0, 2.0) == 1.5
    assert figures.ratio(None, 2.0) is None
    assert figures.ratio(3.0, 0.0) is None


@pytest.mark.parametrize(("share", "expected"), [(0.5, 50.0), (0.99, 99.0), (1.0, 100.0), (0.0, 1.0)])
def test_a_percentile_is_one_of_the_values(share: float, expected: float) -> None:
    assert figures.percentile([float(value) for value in range(100, 0, -1)], share) == expected


def test_a_percentile_of_nothing_is_refused() -> None:
    with pytest.raises(ValueError, match="percentile of nothing"):
        figures.percentile([], 0.5)


@pytest.mark.parametrize(("count", "ranks"), [(0, None), (5, None), (6, (1, 6)), (9, (2, 8)), (21, (6, 16))])
def test_spread_returns_the_sign_test_confidence_interval(count: int, ranks: tuple[int, int] | None) -> None:
    assert figures.confidence_interval([None, *map(float, range(count, 0, -1))]) == ranks


def test_paired_contestants_run_extra_rounds_and_alternate_going_first() -> None:
    assert ["".join(each) for each in costs.plan_rounds("axby", "ab", 2, 4)] == ["abxy", "baxy", "ab", "ba"]
    assert ["".join(each) for each in costs.plan_rounds("axb", "ab", 2, 1)] == ["abx", "bax"]
    assert ["".join(each) for each in costs.plan_rounds("xa", "ab", 2, 4)] == ["xa", "xa"]


@pytest.fixture
def only_tuned_empty_drains(monkeypatch):
    variants = [drain.Variant(drain.TUNED, drain.EMPTY_JOB, processes) for processes in (1, 2)]
    monkeypatch.setattr(drain, "VARIANTS", variants)


@pytest.mark.usefixtures("only_tuned_empty_drains")
def test_drain_reports_the_per_round_ratio_to_pgqueuer_with_its_spread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    order: list[tuple[str, int]] = []

    def attempt(_: Harness, who: contestants.Contestant, processes: int, jobs: int) -> dict[str, object]:
        turn = order.count((who.name, processes))
        order.append((who.name, processes))
        share = processes + turn / 10 if who is contestants.BACKWAVE else 1
        return make_drain_result(who.name, processes, share * (100, 900, 300)[turn % 3])

    monkeypatch.setattr(drain, "try_run", attempt)
    chosen = contestants.select_contestants(["django_backwave", "oban", "pgqueuer"])
    text = drain.render_section(
        drain.measure(cast("Harness", None), chosen, jobs=1, seconds=0, rounds=1, paired=7)
    )

    assert order[:4] == [("django_backwave", 1), ("pgqueuer", 1), ("oban", 1), ("django_backwave", 2)]
    assert order.count(("oban", 1)) == 1
    assert "of pgqueuer's rate | 1.30 × (1.00 … 1.60) | 2.30 × (2.00 … 2.60) |" in text


@pytest.mark.usefixtures("only_tuned_empty_drains")
def test_drain_repeats_a_short_run_with_more_jobs_and_keeps_that_backlog(monkeypatch):
    rates, backlogs = {"oban": 20_000, "steady-queue": 200}, {"oban": [], "steady-queue": []}

    def run(_, contestant, processes, jobs):
        backlogs[contestant.name].append(jobs)
        rate = rates[contestant.name] * processes
        return make_drain_result(contestant.name, processes, rate) | {"jobs": jobs, "seconds": jobs / rate}

    monkeypatch.setattr(drain, "try_run", run)

    results = drain.measure(
        None, contestants.select_contestants(rates), jobs=10_000, seconds=3, rounds=2, paired=2
    )

    assert len(results) == 8
    assert min(result["seconds"] for result in results) >= 3
    assert backlogs["oban"] == [10_000, 84_000, 84_000, 168_000, 84_000, 168_000]
    assert backlogs["steady-queue"] == [2_000] * 4


def test_drain_counts_a_later_round_that_is_short_and_gives_the_next_more_jobs(monkeypatch):
    rates = iter([1_000, 10_000, 10_000])

    def run(_, contestant, processes, jobs):
        rate = next(rates)
        return make_drain_result(contestant.name, processes, rate) | {"jobs": jobs, "seconds": jobs / rate}

    monkeypatch.setattr(drain, "try_run", run)
    monkeypatch.setattr(drain, "VARIANTS", drain.VARIANTS[:1])

    results = drain.measure(None, [contestants.BACKWAVE], jobs=4_000, seconds=3, rounds=3, paired=3)

    assert [result["seconds"] for result in results] == [4.0, 0.4, 4.2]


def test_drain_publishes_defaults_and_tuned_with_both_jobs_and_says_what_was_tuned(monkeypatch):
    def run(_, contestant, processes, jobs):
        rate = 200 if contestants.ORM_JOB_ENV in contestant.environment else 1_000 * processes
        is_halved = contestant.name == "pgqueuer" and contestants.DEFAULTS_ENV in contestant.environment
        return make_drain_result(contestant.name, processes, rate / 2 if is_halved else rate)

    monkeypatch.setattr(drain, "try_run", run)
    chosen = contestants.select_contestants(["django_backwave", "pgqueuer", "raw-psycopg"])

    text = drain.render_section(drain.measure(None, chosen, jobs=1, seconds=0, rounds=1, paired=1))

    defaults, tuned = text.split("### Tuned")
    assert "| pgqueuer | 500 | 1,000 | 1,000 … 1,000 | 100 |" in defaults
    assert "of pgqueuer's rate | 2.00 × | 2.00 × | 2.00 × |" in defaults
    assert "raw-psycopg" not in defaults
    assert "| pgqueuer | 1,000 | 2,000 | 2,000 … 2,000 | 200 | 1.00 × |" in tuned
    assert "| pgqueuer | batches of 250 (default: 10); no scheduler |" in tuned


def test_every_real_queue_has_default_settings():
    without = [each.name for each in contestants.ALL_CONTESTANTS if each.worker and not each.defaults]

    assert without == ["raw-psycopg", "raw-django"]


def test_a_failed_round_counts_against_backwave_whichever_queue_has_failed():
    ours = [make_drain_result("django_backwave", 1, 20.0) | {"round": turn} for turn in range(2)]
    failed = {"contestant": "pgqueuer", "processes": 1, "error": "failed", "round": 1}
    theirs = [make_drain_result("pgqueuer", 1, 10.0) | {"round": 0}, failed]

    assert drain.rate_ratios_to_rival([*ours, *theirs], 1) == [2.0, 0.0]


def test_drain_does_not_repeat_a_failed_run(monkeypatch):
    monkeypatch.setattr(drain, "try_run", lambda *_: {"error": "failed"})

    assert drain.run_long_enough(None, contestants.BACKWAVE, 1, 10, 3) == {"error": "failed"}


def test_async_jobs_run_at_their_own_concurrency_and_are_compared_with_pgqueuer(tmp_path, monkeypatch):
    concurrencies = set()

    def run(harness, case, *, counted):
        concurrencies.add(harness.concurrency)
        return {"rate": 750, "client": 100 if case.name == "pgqueuer" else 150, "server": 100}

    monkeypatch.setattr(job_overhead, "try_run", run)
    harness = Harness(databases=None, brokers={}, folder=tmp_path, concurrency=10)

    section = coroutines.render_section(coroutines.measure(harness, coroutines.CONTESTANTS, jobs=1, rounds=6))

    assert concurrencies == {40}
    assert section.splitlines()[2:] == [
        "| django_backwave | 750 | 150 | 100 | 1.50 × (1.50 … 1.50) | 1.25 × (1.25 … 1.25) |",
        "| pgqueuer | 750 | 100 | 100 | – | – |",
    ]


def test_only_single_enqueues_have_more_rounds_and_a_spread(monkeypatch: pytest.MonkeyPatch) -> None:
    def attempt(_: Harness, who: contestants.Contestant, way: str, *__: object) -> dict[str, object]:
        return {"contestant": who.name, "way": way, "rate": 100 if who is enqueue.RIVAL else len(way) * 9}

    monkeypatch.setattr(enqueue, "try_run", attempt)
    chosen = [contestants.BACKWAVE, enqueue.RIVAL]
    results = enqueue.measure(cast("Harness", None), chosen, singly=1, bulk=1, rounds=1, paired=6)

    assert [result["way"] for result in results] == [enqueue.ONE_BY_ONE] * 12 + [enqueue.BULK] * 2
    assert "of django-tasks-db's rate | 0.90 × (0.90 … 0.90) |" in enqueue.render_section(results)


def test_case_is_reported_as_a_paired_ratio_to_its_baseline(monkeypatch: pytest.MonkeyPatch) -> None:
    def attempt(_: Harness, case: job_overhead.Case, *, counted: bool) -> dict[str, float]:
        return {"rate": 1 if case.baseline else 2, "client": 3 if case.baseline else 0, "server": 1}

    monkeypatch.setattr(job_overhead, "try_run", attempt)
    for cases in (job_overhead.work_cases(jobs=1), job_overhead.feature_cases(empty=1, limited=1, links=1)):
        text = job_overhead.render_section(
            job_overhead.measure(cast("Harness", None), cases, rounds=1, paired=6)
        )

        assert text.count("| 0.25 × (0.25 … 0.25) | 0.50 × (0.50 … 0.50) |") == 1


def test_a_table_aligns_all_but_the_first_column() -> None:
    assert figures.markdown_table(("a", "b"), [("x", "1")]) == "| a | b |\n| --- | ---: |\n| x | 1 |"


def test_a_drain_counts_the_median_of_its_rounds_with_a_failed_one_as_zero() -> None:
    results = [make_drain_result("pgqueuer", 2, rate) for rate in (10.0, 30.0, 20.0)]

    assert drain.medians([*results, {"contestant": "pgqueuer", "processes": 2, "error": "failed"}]) == {
        ("pgqueuer", 2): 15.0
    }
    assert "| pgqueuer | – | 20 | 10 … 30 | – | 50 | 2,000 |" in drain.render_section(results)


def test_a_contestant_that_logs_each_job_is_noted(tmp_path: Path) -> None:
    harness = FakeHarness(tmp_path, {})
    sandbox = Sandbox(contestant=contestants.BY_NAME["oban"], environment={}, folder=tmp_path, concurrency=10)
    (tmp_path / LOG_NAME).write_text("hello\n" * 9)
    drain.note_per_job_logging(cast("Harness", harness), sandbox, 10)
    assert harness.notes == []

    (tmp_path / LOG_NAME).write_text("job done\n" * 10)
    drain.note_per_job_logging(cast("Harness", harness), sandbox, 10)

    assert harness.notes == ["oban logs each job, which slows it down"]


def test_the_gate_waits_for_as_many_processes_as_a_contestant_forks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness, awaited = FakeHarness(tmp_path, {}), []
    monkeypatch.setattr(drain, "wait_at_gate", lambda *given: awaited.append(given[-1]) or given[-1])
    for name in ("celery-redis", "oban"):
        sandbox = Sandbox(
            contestant=contestants.BY_NAME[name], environment={}, folder=tmp_path, concurrency=3
        )
        timestamps = TimestampFile(tmp_path / name, 1)
        drain.open_gate(cast("Harness", harness), sandbox, timestamps, cast("Workers", None), 2)

    assert awaited == [2 * 3, 2]


class FakeSandbox:
    """A sandbox in which each job waits as many milliseconds as its contestant needs."""

    def __init__(self, folder: Path, milliseconds: int, calls: list[tuple[object, ...]]) -> None:
        self.folder, self.milliseconds, self.calls = folder, milliseconds, calls

    def create_timestamps(self, jobs: int) -> TimestampFile:
        made = TimestampFile(self.folder / f"stamps-{self.milliseconds}", jobs)
        self.handler: TimestampRecorder | None = None
        return made

    @contextmanager
    def run_workers(self, count: int) -> Iterator[None]:
        assert count == 1
        self.calls.append(("up", self.milliseconds))
        yield None
        self.calls.append(("down", self.milliseconds))

    def run_client(self, action: str, *arguments: float) -> list[tuple[int, int]]:
        handler = self.handler = self.handler or TimestampRecorder(
            self.folder / f"stamps-{self.milliseconds}"
        )
        if action == "enqueue_each":
            handler(0)
            return []
        count, first, *_ = map(int, arguments)
        self.calls.append(("turn", self.milliseconds))
        if self.milliseconds == BROKEN:
            raise RuntimeError("it fell over\nThe end of its log.")
        instants = []
        for position in range(first, first + count):
            after = time.monotonic_ns() - self.milliseconds * 1_000_000
            handler(position)
            instants.append((after, after))
        return instants


#: Milliseconds of a contestant that falls over in its first turn.
BROKEN = 7


class FakeHarness:
    """A harness that yields fake sandboxes."""

    def __init__(self, folder: Path, waits: dict[str, int]) -> None:
        self.folder, self.waits = folder, waits
        self.calls: list[tuple[object, ...]] = []
        self.notes: list[str] = []

    @contextmanager
    def sandbox(self, contestant: contestants.Contestant, **_: str) -> Iterator[FakeSandbox]:
        yield FakeSandbox(self.folder, self.waits[contestant.name], self.calls)

    def add_note(self, text: str) -> None:
        self.notes.append(text)


def test_pickup_interleaves_non_polling_contestants_and_runs_polling_ones_last(tmp_path: Path) -> None:
    harness = FakeHarness(tmp_path, {"pgqueuer": 3, "oban": 2, "django-ox": 50, "chancy": BROKEN})
    chosen = [contestants.BY_NAME[name] for name in harness.waits]

    results = pickup.measure(cast("Harness", harness), chosen, jobs=2 * pickup.JOBS_PER_TURN)

    rest, polls = ["pgqueuer", "oban", "chancy"], 50
    ups = [("up", harness.waits[name]) for name in rest]
    assert harness.calls[:3] == ups
    assert harness.calls[3:8] == [("turn", 3), ("turn", 2), ("turn", BROKEN), ("turn", 3), ("turn", 2)]
    assert sorted(harness.calls[8:11]) == sorted(("down", wait) for _, wait in ups)
    # An eighth of the jobs, and no less than a turn.
    assert harness.calls[11:] == [("up", polls), ("turn", polls), ("down", polls)]
    found = {result["contestant"]: result for result in results}
    counts = {
        "pgqueuer": 2 * pickup.JOBS_PER_TURN,
        "oban": 2 * pickup.JOBS_PER_TURN,
        "django-ox": pickup.JOBS_PER_TURN,
    }
    assert {name: found[name]["jobs"] for name in counts} == counts
    assert all(
        harness.waits[name] <= found[name]["p50"] < harness.waits[name] + 1 for name in ("pgqueuer", "oban")
    )
    assert found["chancy"]["error"] == "failed: RuntimeError"
    assert harness.notes == ["chancy, pick-up, empty table, failed: it fell over"]
    assert "| chancy | – | – | failed: RuntimeError |" in pickup.render_section(results)


def test_a_second_run_beside_the_first_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report, "BUILD_DIR", tmp_path)
    monkeypatch.setattr(report, "LOCK_FILE", tmp_path / "lock")

    with (
        report.exclusive_lock(),
        pytest.raises(SystemExit, match="Another run holds"),
        report.exclusive_lock(),
    ):
        pass
    with report.exclusive_lock():
        pass


def test_a_revision_is_the_last_commit_of_the_package(tmp_path: Path) -> None:
    program = require_program("git")

    def git(*arguments: str) -> str:
        identity = ["-c", "user.name=t", "-c", "user.email=t@example.org"]
        command = [program, "-C", str(tmp_path), *identity, *arguments]
        return subprocess.check_output(command, text=True).strip()

    package = tmp_path / "django_backwave"
    package.mkdir()
    (package / "__init__.py").write_text('__version__ = "7.1"\n')
    (tmp_path / ".gitignore").write_text("__pycache__\n")
    assert environment.describe_revision(tmp_path, python=sys.executable) == "7.1"

    git("init", "--quiet")
    assert environment.describe_revision(tmp_path, python=sys.executable) == "7.1"

    git("add", ".")
    git("commit", "--quiet", "--message", "one")
    commit = git("rev-parse", "--short", "HEAD")
    (tmp_path / "README").write_text("More.")
    git("add", ".")
    git("commit", "--quiet", "--message", "two")
    assert environment.describe_revision(tmp_path, python=sys.executable) == f"7.1 ({commit})"

    (package / "more.py").write_text("")
    assert environment.describe_revision(tmp_path, python=sys.executable) == f"7.1 ({commit}-dirty)"


def observed_job(
    state: str | None = "succeeded", rows: int = 1, *, repeat: float | None = None, end: float = 5.0
) -> dict[str, object]:
    return {"state": state, "rows": rows, "starts": [-3.0, *([repeat] if repeat else [])], "ends": [end]}


NEVER_RAN = {"state": None, "rows": 0, "starts": [], "ends": []}


@pytest.mark.parametrize(
    ("jobs", "more", "cell"),
    [
        ([observed_job(), observed_job("SUCCESSFUL")], {}, "written once"),
        ([observed_job(repeat=61.2), observed_job(repeat=15.0)], {}, "written once, 61 s"),
        ([observed_job(rows=2, repeat=78.0), observed_job()], {}, "1 written twice, 78 s"),
        ([observed_job(rows=3), observed_job(rows=2)], {}, "1 written twice, 1 written 3 times"),
        ([observed_job(None), observed_job(rows=0)], {}, "2 lost"),
        ([observed_job("doing"), observed_job("FAILURE", 0, repeat=9.0)], {}, "1 stuck, 1 failed"),
        ([observed_job("RUNNING", 2)], {"timer": 300}, "1 stuck (its timer is 300 s), 1 written twice"),
        ([observed_job("READY", 0)], {"takes_new_jobs": False}, "1 stuck, took no new job"),
        ([observed_job(end=360.2), observed_job()], {"thawed": 360.0}, "1 waited, written once"),
        ([NEVER_RAN, NEVER_RAN], {"rolled_back": True}, "none ran"),
        ([NEVER_RAN, observed_job()], {"rolled_back": True}, "1 ran anyway"),
    ],
)
def test_a_failures_cell_follows_from_the_observations(
    jobs: list[dict[str, object]], more: dict[str, object], cell: str
) -> None:
    assert verdict({"jobs": jobs, "timer": None, **more}) == cell


def test_a_trial_that_cannot_be_set_up_is_noted_and_not_held_against_the_queue(tmp_path: Path) -> None:
    harness = FakeHarness(tmp_path, {})  # it has no place for anybody
    runner = failures.TrialRunner(cast("Harness", harness), cast("PostgresServer", None), watch=200)
    broken = runner.run(SETUPS[0], SCENARIOS[1], delay=0)
    measured = {"setup": SETUPS[0].name, "failure": "deploy", "timer": 60, "jobs": [observed_job()]}

    section = failures.render_section([broken, measured])

    assert harness.notes[0].startswith("django_backwave, `kill -9`, could not be measured")
    assert section.splitlines()[2:4] == [
        "| django_backwave | – | not measured | written once | – | – | – |",
        "",
    ]
    assert "200 s, and *stuck* and *lost* jobs were watched for as long" in section


def test_full_plan_has_all_pairs_and_quick_plan_covers_each_setup_and_scenario() -> None:
    full, quick = (failures.plan_trials(failures.CONTESTANTS, each) for each in (6, 1))

    assert len({(setup.name, scenario.name) for setup, scenario in full}) == len(SETUPS) * len(SCENARIOS)
    assert sorted(setup.name for setup, _ in quick) == sorted(setup.name for setup in SETUPS)
    assert {scenario for _, scenario in quick} == set(SCENARIOS)
    assert {
        setup.queue for setup, _ in failures.plan_trials(contestants.select_contestants(["pgqueuer"]), 6)
    } == {"pgqueuer"}


def test_rates_are_listed_by_table_size() -> None:
    results = [
        {"case": large_tables.EMPTY, "rate": 100.0, "ready": 5, "finished": 0},
        {"case": large_tables.BACKLOG, "rate": 95.0, "ready": 5, "finished": 10},
        {"case": large_tables.BACKLOG, "rate": 70.0, "ready": 50, "finished": 100},
    ]

    assert large_tables.rates_by_table_size(results) == [(5, 0, 100.0), (5, 10, 95.0), (50, 100, 70.0)]


@pytest.mark.parametrize(
    ("jobs_per_sample", "rate_at_end"),
    [([50], 100.0), ([50, 40], 80.0), ([50, 40, 30], 60.0), ([50] * 10 + [30, 10], 40.0)],
)
def test_a_sustained_load_of_any_length_has_a_final_rate_for_the_chart(
    jobs_per_sample: list[int], rate_at_end: float
) -> None:
    points = [(number / 2, jobs) for number, jobs in enumerate(accumulate(jobs_per_sample, initial=0))]

    assert large_tables.summarize_samples(large_tables.NO_SNAPSHOT, points)["rate_at_end"] == rate_at_end


def test_growth_is_measured_after_the_warm_up() -> None:
    samples = [(0, 30.0, 30.0), (100, 50.0, 50.0), (200, 50.0, 50.0), (900, 52.0, 51.0), (1000, 52.0, 51.0)]

    assert memory.summarize_samples(samples)["growth"] == pytest.approx(0.02)
    assert memory.summarize_samples(samples)["peak"] == 52.0


def test_memory_growth_is_omitted_for_a_run_that_is_too_short() -> None:
    result = memory.summarize_samples([(5000, 60.0, 60.0)]) | {"jobs": 5000}

    assert "| 5,000 | 60.0 | – |" in memory.render_section([result])


def test_without_a_flag_everything_is_measured() -> None:
    given = options.parse([])

    assert given.measures == list(MEASURES) == list(options.MEASURES) == list(report.MODULES)
    assert (given.jobs, given.flat_jobs) == (10_000, 20_000)


def test_our_contestant_can_be_chosen_by_either_spelling() -> None:
    assert contestants.select_contestants(["django-backwave", "django_backwave"]) == [contestants.BACKWAVE]


def test_options_parse_measures_sizes_and_contestants() -> None:
    given = options.parse(["--drain", "--quick", "--rounds", "5", "--only", "oban,raw-psycopg"])

    assert given.measures == ["drain"]
    assert (given.jobs, given.rounds) == (1_000, 5)
    assert [one.name for one in given.chosen] == ["oban", "raw-psycopg"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--only", "sidekiq"], "Unknown contestant 'sidekiq'. Known are django_backwave,"),
        (["--jobs", "0"], "invalid positive value: '0'"),
    ],
)
def test_wrong_options_are_refused(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        options.parse(arguments)

    assert message in capsys.readouterr().err


def test_every_contestant_has_an_app_and_is_in_the_readme() -> None:
    readme = (BENCHMARKS_DIR / "README.md").read_text()
    apps = {path.stem for path in (BENCHMARKS_DIR / "apps").glob("*.py")}

    assert {contestant.app for contestant in contestants.ALL_CONTESTANTS} <= apps
    told = readme.lower()
    assert [one.name for one in contestants.ALL_CONTESTANTS if one.name.partition("-")[0] not in told] == []
    assert len(contestants.BY_NAME) == len(contestants.ALL_CONTESTANTS)


def test_other_queues_use_the_same_batch_size_as_backwave() -> None:
    assert apps.BATCH_SIZE == driver.BATCH_SIZE


def test_the_baseline_of_the_drain_is_a_contestant() -> None:
    assert drain.BASELINE_NAME in contestants.BY_NAME


def test_what_is_installed_comes_from_the_ordinary_index_and_only_django_absurd_is_pinned() -> None:
    lines = [line for line in REQUIREMENTS.read_text().splitlines() if not line.startswith("#")]

    assert [line for line in lines if "://" in line or line.startswith("-")] == []
    assert [line.partition("==")[0] for line in lines if "==" in line] == [steps.RIVAL.name]


def packages_imported_by(path: Path) -> set[str]:
    return {
        name.partition(".")[0]
        for node in ast.walk(ast.parse(path.read_text()))
        for name in (
            [alias.name for alias in node.names]
            if isinstance(node, ast.Import)
            else [node.module or ""]
            if isinstance(node, ast.ImportFrom)
            else []
        )
    }


HARNESS = [
    *BENCHMARKS_DIR.glob("*.py"),
    *(BENCHMARKS_DIR / "measures").glob("*.py"),
    *(BENCHMARKS_DIR / "failures").glob("*.py"),
]


def test_harness_imports_none_of_the_benchmarked_libraries() -> None:
    foreign = {"asyncpg", "celery", "chancy", "django", "dramatiq", "oban", "pgqueuer", "procrastinate"}
    for path in HARNESS:
        assert packages_imported_by(path) & foreign == set(), path.name


def test_the_environment_that_draws_the_charts_can_import_the_harness() -> None:
    listed = re.findall(r"^[\w-]+", REQUIREMENTS.read_text().lower(), re.MULTILINE)
    known = {*listed, *sys.stdlib_module_names, "benchmarks", "tests"}
    for path in HARNESS:
        assert packages_imported_by(path) - known == set(), path.name


def test_stamps_reads_the_timestamps_that_recorder_writes(tmp_path: Path) -> None:
    timestamps = TimestampFile(tmp_path / "stamps", 3)
    opened = timestamps.open_gate()
    handler = TimestampRecorder(tmp_path / "stamps")
    handler(0)
    handler(2)
    assert (timestamps.ready_processes(), timestamps.run_count(), timestamps.all_ran()) == (1, 2, False)

    handler(1)

    assert timestamps.all_ran()
    assert (
        opened
        <= timestamps.ran_at(0)
        <= timestamps.ran_at(2)
        <= timestamps.ran_at(1)
        == timestamps.last_ran_at()
    )


def test_report_includes_date_versions_sizes_and_notes() -> None:
    data = {
        "facts": {
            "machine": {"cores": "2"},
            "postgres": {"fsync": "on"},
            "versions": {"pgqueuer": "1.6.0"},
            "contestants": ["pgqueuer"],
        },
        "measures": {
            "drain": {
                "date": "2026-11-30",
                "sizes": {"jobs": 10_000},
                "results": [make_drain_result("pgqueuer", 2, 5.0)],
                "notes": ["A  word"],
            }
        },
    }

    text = report.render_report(data)

    assert "| measured on | 2026-11-30 |" in text
    assert "| versions | pgqueuer 1.6.0 |" in text
    assert "Measured with `--jobs 10000`." in text
    assert "\nA word.\n" in text
    assert "## Drain" in text


def test_skipped_contestant_note_survives_adding_another_measure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(report, "RESULTS_DIR", tmp_path)
    monkeypatch.setattr(report, "RESULTS_FILE", tmp_path / "results.json")
    monkeypatch.setattr(report, "REPORT_FILE", tmp_path / "report.md")
    known = {"machine": {"processor": "one"}, "postgres": {}, "versions": {}, "contestants": []}
    monkeypatch.setattr(benchmarks, "collect_run_metadata", lambda *_: known)
    monkeypatch.setattr(benchmarks, "MEASURES", dict.fromkeys(MEASURES, lambda *_: []))
    harness = Harness(databases=cast("PostgresDatabases", None), brokers={}, folder=tmp_path, concurrency=10)

    benchmarks.run_measures(harness, options.parse(["--drain", "--only", "oban,celery-redis"]))
    benchmarks.run_measures(harness, options.parse(["--failures", "--add", "--only", "oban"]))

    text = report.REPORT_FILE.read_text()
    assert "## Failures" in text
    assert text.count("These queues were left out, because no broker answered: celery-redis") == 1


def test_a_measure_is_added_only_to_those_of_the_same_machine_server_and_version() -> None:
    facts = {
        "machine": {"processor": "one"},
        "postgres": {"fsync": "on"},
        "versions": {"django_backwave": "0.1.0", "oban": "0.7.0"},
        "contestants": ["oban"],
    }
    data = report.empty_results()
    report.merge_metadata(data, facts)

    report.merge_metadata(data, facts | {"contestants": ["django_backwave"]})
    assert data["facts"]["contestants"] == ["oban", "django_backwave"]

    with pytest.raises(SystemExit, match="another machine, server or version"):
        report.merge_metadata(data, facts | {"postgres": {"fsync": "off"}})
    with pytest.raises(SystemExit, match="another machine, server or version"):
        report.merge_metadata(data, facts | {"versions": {"django_backwave": "0.1.0", "oban": "0.8.0"}})


def test_every_measure_has_its_sizes() -> None:
    assert list(options.SIZES_BY_MEASURE) == list(options.MEASURES)
    assert {name for names in options.SIZES_BY_MEASURE.values() for name in names} == {
        "concurrency",
        *options.SIZES,
    }


@pytest.mark.parametrize("page", report.TITLES_BY_PAGE, ids=lambda page: page.name)
def test_published_page_has_one_pair_of_report_markers(page: Path) -> None:
    text = page.read_text()

    assert text.count(report.BEGIN_MARKER) == text.count(report.END_MARKER) == 1


def make_timing_result(
    case: str, turn: int, client: float, server: float | None, floor: str | None = None
) -> dict[str, object]:
    return {
        "case": case,
        "floor": floor,
        "round": turn,
        "rate": 1e6 / client,
        "client": client,
        "server": server,
    }


def test_cpu_ratio_is_the_median_of_per_round_client_plus_server_ratios() -> None:
    bare, job = job_overhead.BARE_ATOMIC_LOOP, job_overhead.ATOMIC
    results = [
        *(
            make_timing_result(bare, turn, client, 10.0)
            for turn, client in enumerate((10.0, 30.0, 80.0, 1.0))
        ),
        *(
            make_timing_result(job, turn, client, 20.0, bare)
            for turn, client in enumerate((20.0, 380.0, 130.0))
        ),
        {"case": job, "floor": bare, "round": 3, "error": "failed"},
        {"case": job, "floor": bare, "statements": 6.2},
    ]

    assert costs.median_ratio(results, bare, job) == 0.5  # of 0.5, 0.1 and 0.6
    assert f"| {job} | 7,692 | 130 | 20 | 6.20 | {bare} | 0.50 × | 0.50 × |" in job_overhead.render_section(
        results
    )


def test_enqueue_cost_is_relative_to_an_orm_insert_and_needs_server_cpu_time() -> None:
    results = [
        make_timing_result(enqueue_cases.ORM_INSERT, 0, 60.0, 40.0),
        make_timing_result(enqueue_cases.NEW_KEY, 0, 200.0, 30.0),
    ]

    assert request.render_section(results).endswith("| 2.30 × |")
    assert (
        costs.median_ratio(
            [results[0], make_timing_result(enqueue_cases.PLAIN, 0, 100.0, None)],
            enqueue_cases.PLAIN,
            enqueue_cases.ORM_INSERT,
        )
        is None
    )


def test_steps_report_shows_cost_per_step_and_separate_wake_and_sleep_figures() -> None:
    jobs = [
        make_timing_result(steps.PLAIN, 0, 20_000.0, 10_000.0),
        make_timing_result(steps.ABSURD, 0, 40_000.0, 20_000.0),
        {"case": steps.PLAIN, "statements": 104.0},
        {"case": steps.ONCE, "round": 0, "error": "failed"},
    ]
    results = [
        *map(steps.scale_to_one_step, jobs),
        {"case": steps.LONG_JOB, "statements": 5.0},
        {"case": steps.LONG_JOB, "reads": 2.1},
        {"case": "0 sleepers", "sleepers": 0, "client": 0.001, "server": None, "leases": 0},
        {"case": "9 sleepers", "sleepers": 9, "client": 0.02, "server": 0.003, "leases": 0},
    ]

    assert "| plain step | 5,000 | 200 | 100 | 1.04 | 0.50 × |" in steps.render_section(results)
    assert "| 0 sleepers | 0.10% | – | 0 |" in steps.render_section(results)


def make_job_cost_result(case: str, turn: int = 0, **changes: float | None) -> dict[str, object]:
    job = {"client": 500.0, "workers": 100.0, "server": 400.0, "wal": 2500.0, "rows": 6.0}
    return {"case": case, "round": turn, **job, "connections": 3.0, "memory": 50.0, "idle": 1.0, **changes}


@pytest.mark.parametrize(
    ("changes", "count", "connections"),
    [
        ({}, 10, 60),
        ({"server": 401.0}, 11, 66),
        ({"wal": 25_000.0}, 25, 75),  # the WAL binds, and each shard still has a worker
        ({"workers": 101.0}, 10, 90),
    ],
)
def test_shard_estimate_uses_the_tighter_of_the_cpu_and_wal_limits(
    changes: dict[str, float], count: int, connections: int
) -> None:
    needed = shards.estimate_resources(100_000, make_job_cost_result(shards.ONE_SHARD) | changes)

    assert (needed["shards"], needed["workers' connections"]) == (count, connections)


def test_shards_report_compares_with_and_extrapolates_from_one_shard() -> None:
    results = [
        make_job_cost_result(shards.ONE_SHARD),
        make_job_cost_result("16 shards", client=700.0, wal=5000.0),
        {"case": "4 shards", "round": 0},  # it failed
    ]

    measured, said, computed = shards.render_section(results).split("\n\n")

    assert "| a job: enqueuing client, µs | – | 500 | – | 700 |" in measured
    assert "| all CPU time, of one shard's | – | 1.00 × | – | 1.20 × |" in measured
    assert "| time of the client, of one shard's | – | 1.00 × | – | 1.40 × |" in measured
    assert "| WAL, of one shard's | – | 1.00 × | – | 2.00 × |" in measured
    assert said.startswith("**Arithmetic, not measured:**")
    assert computed.splitlines()[2:] == [
        "| 10,000 | 25 | 60,000 | 4.0 | 1.0 | 1 | 6 |",
        "| 100,000 | 250 | 600,000 | 40.0 | 10.0 | 10 | 60 |",
    ]


def test_shards_report_omits_the_extrapolation_without_server_cpu_time() -> None:
    section = shards.render_section([make_job_cost_result(shards.ONE_SHARD, server=None)])

    assert "| all CPU time, of one shard's | – | – | – | – |" in section
    assert "Arithmetic" not in section


def test_arrival_latencies_are_in_milliseconds_and_never_negative() -> None:
    enqueued = [number * 2_000_000 for number in range(4)]
    started = [instant + wait * 1_000_000 for instant, wait in zip(enqueued, (-5, -5, 3, 9), strict=True)]

    assert steady_latency.summarize_latency(enqueued, started) == pytest.approx(
        {"p50": 0.0, "p99": 9.0, "rate": 500.0}
    )


def test_a_client_that_falls_behind_enqueues_each_overdue_job_once() -> None:
    app, made = ModuleType("slow"), []
    app.enqueue_many = lambda numbers: (made.append(numbers), time.sleep(0.005))
    app.enqueue = lambda number: app.enqueue_many([number])
    began = time.monotonic_ns()

    instants = run_coroutine(Client(app).enqueue_at_rate(20, 1, 1000), is_async=False)

    assert [number for numbers in made for number in numbers] == list(range(1, 21))
    assert len(made) <= 5
    assert all(instant >= began + position * 1_000_000 for position, instant in enumerate(instants))


def test_shifted_arrival_times_differ_but_have_the_same_count_per_round() -> None:
    first, second = (low_rate_load.arrival_times(2, 5, range(3), shift) for shift in (0.0, 0.5))

    for moments in (first, second):
        assert moments == sorted(moments)
        assert [int(moment // 5) for moment in moments] == [0] * 10 + [1] * 10 + [2] * 10
    assert set(first).isdisjoint(second)
    assert first == low_rate_load.arrival_times(2, 5, range(3))


def test_jobs_take_from_5_to_50_ms() -> None:
    durations = [low_rate_load.job_duration(number) for number in range(100)]

    assert (min(durations), max(durations)) == pytest.approx((0.005, 0.05), abs=0.001)


def test_arrivals_benchmark_runs_workers_with_default_logging() -> None:
    ours, _, procrastinate = map(low_rate_cost.with_defaults, low_rate_cost.CONTESTANTS)

    assert drain.DEFAULT_LOG_ENV in ours.environment
    assert {"--log-level", "warning"}.isdisjoint(procrastinate.worker)


@pytest.mark.parametrize(
    ("before", "after", "server"),
    [({7: 1.0}, {7: 2.0, 8: 1.0}, 500_000.0), ({}, {}, None)],
    ids=["a new connection", "a server elsewhere"],
)
def test_server_cpu_time_is_reported_only_if_it_is_known(
    before: dict[int, float], after: dict[int, float], server: float | None
) -> None:
    used = low_rate_cost.usage_between(
        low_rate_cost.UsageSample(0.0, 10, 1.0, before), low_rate_cost.UsageSample(9.0, 30, 2.0, after), 4
    )

    assert used == {"statements": 5.0, "client": 250_000.0, "server": server}


def test_a_poll_between_enqueue_and_start_is_not_among_the_round_trips() -> None:
    sent = [5, 11, 12, 25, 111, 112, 113, 125, 211, 212, 225]

    assert low_rate_cost.median_round_trips([10, 110, 210], [20, 120, 220], sent) == 2


def test_arrivals_report_aggregates_all_rounds_and_compares_with_pgqueuer() -> None:
    ours, theirs = (low_rate_cost.case_name(name, 1, 1) for name in ("django_backwave", "pgqueuer"))
    results = [
        *(
            make_timing_result(ours, turn, 60.0, 20.0) | {"statements": count}
            for turn, count in enumerate((4, 4, 10))
        ),
        *(make_timing_result(theirs, turn, 50.0, 50.0) | {"statements": 10} for turn in range(3)),
        {"case": f"django_backwave, {low_rate_cost.IDLE}", "statements": 74.3},
        {"case": low_rate_cost.LIMITED, "trips": 2, "p50": 4.0},
        {"case": low_rate_cost.NOT_PRUNING, "waits": [4.0] * 100, "pruned": 0.0},
        {"case": low_rate_cost.PRUNING, "waits": [4.0] * 98, "pruned": 500.0},
        {"case": low_rate_cost.PRUNING, "waits": [12.0, 90.0], "pruned": 500.0},
    ]

    section = low_rate_cost.render_section(results)

    assert "| jobs | django_backwave | pgqueuer |" in section
    assert "| 1 per second, one worker: statements per job | 6.0 | 10.0 |" in section
    assert "| … CPU time, of pgqueuer's | 0.80 × | 1.00 × |" in section
    assert "| … of the usual p99 | 3.00 × |\n" in section


def test_a_part_of_arrivals_that_fails_is_noted_and_stops_no_other(tmp_path: Path) -> None:
    harness = FakeHarness(tmp_path, {})  # it has no place for anybody

    results = low_rate_cost.measure(
        cast("Harness", harness), low_rate_cost.CONTESTANTS, low_rate_cost.Sizes(1, 1, 1, 1)
    )

    assert [note.split(", ")[1] for note in harness.notes] == ["costs", "starts", "prune"]
    assert low_rate_cost.render_section(results) == ""


def test_startup_report_compares_with_a_project_without_the_app() -> None:
    results = [
        {"case": f"{startup.SETUP} {side}", "round": 0, "ms": ms, "modules": modules}
        for side, ms, modules in ((startup.WITHOUT_APP, 200.0, 500), (startup.WITH_APP, 240.0, 550))
    ]

    assert "| `django.setup()`, ms | 200 | 240 | 1.20 × |" in startup.render_section(results)
    assert "| … modules loaded | 500 | 550 | 1.10 × |" in startup.render_section(results)


def test_start_up_takes_the_app_from_the_source_and_keeps_its_pyc_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Stand-ins, as the real ones would take seconds to compile.
    (tmp_path / "django.py").write_text("def setup(): import django_backwave")
    (tmp_path / "django_backwave.py").write_text("")
    monkeypatch.setattr(processes, "PYTHON", sys.executable)
    monkeypatch.setenv(processes.SOURCE_ENV, str(tmp_path))
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")

    result = startup.time_command(tmp_path, startup.SETUP, startup.WITH_APP)

    assert result["ms"] > 0
    assert result["modules"] > 0
    assert len(list((tmp_path / "pyc").rglob("django_backwave.*.pyc"))) == 1


def test_another_checkout_supplies_the_package_but_not_the_benchmarks(tmp_path, monkeypatch):
    checkout = tmp_path / "checkout"
    for package in ("django_backwave", "benchmarks"):
        (checkout / package).mkdir(parents=True)
        (checkout / package / "__init__.py").touch()
    monkeypatch.setattr(processes, "PYTHON", sys.executable)
    monkeypatch.setenv(processes.SOURCE_ENV, "")  # so that the variable is restored afterwards

    def imported_from(package):
        code = f"import {package}; print({package}.__file__, end='')"
        return Path(processes.run_python(["-c", code], {}, timeout=60)).resolve().parents[1]

    processes.use_package_from(checkout, tmp_path)

    assert imported_from("django_backwave") == checkout
    assert imported_from("benchmarks") == processes.ROOT


def test_each_published_section_ends_with_its_interpretation() -> None:
    sections = report.read_published_sections()
    names = {title: name for name, title in report.TITLES.items()}
    del sections[SETUP_TITLE]

    assert {title: text.split("\n\n")[-1] for title, text in sections.items()} == {
        title: report.TAKEAWAYS[names[title]] for title in sections
    }


def test_the_page_begins_with_failures_and_the_drain() -> None:
    assert list(split_sections(next(iter(report.TITLES_BY_PAGE)).read_text())[1])[:2] == [
        "Failures",
        "Drain",
    ]


BURNER = """
import os, sys, threading, time
def burn():
    while time.thread_time() < 0.05: pass
thread = threading.Thread(target=burn); thread.start(); thread.join()
if not os.fork(): burn(); os._exit(0)
os.wait()
if not os.fork(): burn(); print(time.process_time(), flush=True)
else: print(time.process_time() + sum(os.times()[2:4]), flush=True)
sys.stdin.read()
"""


@pytest.mark.skipif(not Path("/proc/thread-self/children").exists(), reason="needs Linux")
def test_cpu_seconds_counts_ended_threads_and_all_child_processes_once() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", BURNER], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as burner:
        told = sum(float(burner.stdout.readline()) for _ in range(2))

        assert cpu.process_tree_seconds(burner.pid) == pytest.approx(told, abs=0.025)
        assert told > 0.12


def make_postgres_message(letter: bytes, body: bytes = b"") -> bytes:
    return letter + (4 + len(body)).to_bytes(4) + body


def make_mysql_packet(sequence: int, body: bytes) -> bytes:
    return len(body).to_bytes(3, "little") + bytes([sequence]) + body


SSL_REQUEST = make_postgres_message(b"", (80877103).to_bytes(4))
SAID = {
    PostgresStatementCounter: [
        *(
            SSL_REQUEST,
            make_postgres_message(b"", b"\0\3\0\0user\0Q\0\0"),
            make_postgres_message(b"p", b"QE"),
        ),
        *(make_postgres_message(b"Q", b"BEGIN\0"), make_postgres_message(b"Q", b"SET a = 1; SET b = 2\0")),
        *(make_postgres_message(letter, b"Q" * 300) for letter in (b"P", b"B", b"D", b"E")),
        *(make_postgres_message(b"S"), make_postgres_message(b"X")),
    ],
    MysqlStatementCounter: [
        *(
            make_mysql_packet(1, b"\x03\x02\0\0root"),
            make_mysql_packet(3, b"\x03 a password"),
            make_mysql_packet(0, b"\x03BEGIN"),
            make_mysql_packet(0, b"\x0e"),
        ),
        *(
            make_mysql_packet(0, b"\x03" * 300),
            make_mysql_packet(0, b"\x16SELECT ?"),
            make_mysql_packet(0, b"\x17\1"),
            make_mysql_packet(0, b"\x01"),
        ),
    ],
}


@pytest.mark.parametrize("piece", [1, 7, 10_000])
@pytest.mark.parametrize("kind", SAID)
def test_statement_count_does_not_depend_on_packet_boundaries(
    kind: type[StatementCounter], piece: int
) -> None:
    tally, said = kind(), b"".join(SAID[kind])
    for start in range(0, len(said), piece):
        tally.feed(said[start : start + piece])

    assert (tally.statements, tally.encrypted) == (3, False)


@contextmanager
def proxied_socket_pair(
    scheme: str, delay: float = 0.0
) -> Iterator[tuple[socket.socket, Proxy, socket.socket]]:
    with (
        socket.create_server((HOST, 0)) as listener,
        Proxy(f"{scheme}://me:word@{HOST}:{listener.getsockname()[1]}/shop", delay=delay) as proxy,
        socket.create_connection((HOST, proxy.port)) as client,
        listener.accept()[0] as server,
    ):
        yield client, proxy, server


def test_proxy_adds_half_its_delay_each_way_and_counts_only_client_statements() -> None:
    query = make_postgres_message(b"Q", b"SELECT 1\0")
    with proxied_socket_pair("postgres", delay=0.04) as (client, proxy, server):
        for source, sink in ((client, server), (server, client)):
            began = time.monotonic()
            source.sendall(query)
            assert sink.recv(len(query), socket.MSG_WAITALL) == query
            assert time.monotonic() - began >= 0.02

        assert proxy.statement_count() == 1
        assert [instant < began * 1e9 for instant in proxy.statement_times()] == [True]
        assert proxy.ports == [server.getpeername()[1]]
        assert proxy.url == f"postgres://me:word@{HOST}:{proxy.port}/shop"


def test_proxy_closes_its_sockets_when_their_connection_ends() -> None:
    with proxied_socket_pair("mysql") as (client, proxy, server):
        client.close()
        assert server.recv(1) == b""

        wait_until(lambda: [each.fileno() for each in proxy._sockets] == [-1, -1])


def test_proxy_calls_before_goodbye_before_forwarding_the_terminate_message() -> None:
    query, goodbye, heard = make_postgres_message(b"Q", b"SELECT 1\0"), make_postgres_message(b"X", b""), []
    with proxied_socket_pair("postgres") as (client, proxy, server):
        proxy.before_disconnect = lambda: heard.append(select.select([server], [], [], 0)[0])
        for message in (query, goodbye):
            client.sendall(message)
            assert server.recv(len(message), socket.MSG_WAITALL) == message

    assert heard == [[]]


@pytest.mark.parametrize(
    ("scheme", "said"),
    [("postgres", SSL_REQUEST + b"\x16\3\1\0\1x"), ("mysql", make_mysql_packet(1, b"\0\x08\0\0"))],
)
def test_an_encrypted_connection_gives_no_count(scheme: str, said: bytes) -> None:
    with proxied_socket_pair(scheme) as (client, proxy, server):
        client.sendall(said)
        server.recv(len(said), socket.MSG_WAITALL)

        with pytest.raises(RuntimeError, match="encrypted"):
            proxy.statement_count()


def test_mariadb_without_a_server_is_left_out_with_a_note(tmp_path: Path) -> None:
    harness = Harness(databases=cast("PostgresDatabases", None), brokers={}, folder=tmp_path, concurrency=10)

    results = MEASURES["mariadb"](harness, [], options.parse([]))

    assert harness.notes == ["This was left out, because no server was given with `--mysql-url`"]
    assert results == []
