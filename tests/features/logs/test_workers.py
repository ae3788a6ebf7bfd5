"""Real workers name the job in each line, and store the logs."""

import json
import re
import signal

import pytest
from django.db import connection

from django_backwave import Backoff, JobState
from django_backwave.models import Job, Log
from tests.features.logs import handlers
from tests.support import processes
from tests.support.processes import read_journal, wait_until
from tests.worker.support import end_lease, wait_for_renewal, wait_for_state

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

SETTINGS = {"DJANGO_SETTINGS_MODULE": "tests.features.logs.settings"}
once = pytest.mark.only_on("sqlite")


@pytest.fixture(autouse=True)
def _enable_job_logs(settings):
    settings.BACKWAVE = {**getattr(settings, "BACKWAVE", {}), "LOGS": "all"}


def worker_with_job_logs(logs="all", *, arguments=(), **environment):
    return processes.worker("--poll", "0.05", *arguments, BACKWAVE_TEST_LOGS=logs, **SETTINGS, **environment)


def run_draining_worker(**environment):
    process = processes.run_command("backwave_worker", "--drain", **SETTINGS, **environment)
    assert process.code == 0, process
    return process


def log_messages(result, attempt=None):
    return [line.partition(": ")[2] for line in result.log(attempt).splitlines()]


def get_job_row(result):
    return Job.objects.get(pk=result.id)


def test_each_kind_of_handler_gets_its_own_lines_and_no_others():
    threads = {text: handlers.says.enqueue(text) for text in ("a", "b", "😀 <b>")}
    loops = {text: handlers.says_on_the_loop.enqueue(text) for text in "cd"}
    apart = {text: handlers.says_apart.enqueue(text) for text in "efghij"}
    atomic = handlers.rolls_back.using(max_attempts=1).enqueue()
    handlers.silent.enqueue()
    run_draining_worker(BACKWAVE_TEST_LOGS="all")
    for text, result in threads.items():
        assert log_messages(result) == [f"{each} {text}" for each in ("info", "library")]
    for text, result in loops.items():
        assert log_messages(result) == [f"loop {text}", f"thread {text}"]
    for text, result in apart.items():
        assert log_messages(result) == [f"apart {text}"]
    assert log_messages(atomic) == ["before the rollback"]
    assert Log.objects.count() == Job.objects.count() - 1


@once
def test_without_any_set_up_each_line_names_its_job_and_nothing_is_stored():
    jobs = [handlers.says.enqueue("a"), handlers.says_apart.enqueue("b")]
    jobs += [handlers.uses_the_root_logger.enqueue("c"), handlers.uses_the_root_logger.enqueue("d")]
    process = run_draining_worker()
    lines = {
        "info a": jobs[0],
        "library a": jobs[0],
        "apart b": jobs[1],
        "root c": jobs[2],
        "root d": jobs[3],
    }
    for text, result in lines.items():
        [line] = process.lines_with(f": {text}")
        start = r"[\d-]{10} [\d:,]{12} (INFO|WARNING)"
        assert re.fullmatch(
            rf"{start} job={result.id} name={result.task.job_name} logger=\S+: {text}\n", line
        )
    assert process.lines_with(f"job={jobs[2].id} ", ": own c")
    assert process.lines_with(f"INFO logger={handlers.__name__}: pooled c")
    assert not process.lines_with("debug a")
    assert not process.lines_with("token of")
    assert len(process.lines_with("action=attempt_ended")) == len(jobs)
    assert not Log.objects.exists()


@once
def test_the_projects_own_format_and_levels_stay():
    result = handlers.says.enqueue("a")
    own = {"format": "own %(job_id)s %(message)s", "defaults": {"job_id": "-"}}
    logging = {
        "version": 1,
        "disable_existing_loggers": False,
        "formatters": {"own": own},
        "handlers": {"own": {"class": "logging.StreamHandler", "formatter": "own"}},
        "root": {"handlers": ["own"]},
    }
    process = run_draining_worker(BACKWAVE_TEST_LOGS="all", BACKWAVE_TEST_LOGGING=json.dumps(logging))
    assert process.lines_with(" a\n") == [f"own {result.id} library a\n"]
    assert process.lines_with("own - action=worker_started")
    assert log_messages(result) == ["library a"]


def test_logs_failed_setting_shows_running_attempts_and_keeps_only_failed_ones(tmp_path):
    with worker_with_job_logs("failed"):
        waiting, quick = handlers.waits.enqueue(str(tmp_path / "go")), handlers.says.enqueue("a")
        steps = handlers.with_steps.using(backoff=Backoff(base=0.01)).enqueue()
        steps.wait(processes.WAIT_TIMEOUT)
        quick.wait(processes.WAIT_TIMEOUT)
        assert (log_messages(steps, 1), log_messages(steps, 2), log_messages(quick)) == (["step one"], [], [])
        wait_until(lambda: log_messages(waiting) == ["before the wait"])
        (tmp_path / "go").touch()
        wait_for_state(get_job_row(waiting), JobState.SUCCEEDED)
        wait_until(lambda: log_messages(waiting) == [])


def test_a_runner_that_is_killed_loses_no_line():
    dead = handlers.dies_apart.using(max_attempts=1).enqueue()
    hung = handlers.hangs_apart.using(max_attempts=1, timeout=1).enqueue()
    flood = handlers.floods_apart.enqueue(20_000)
    run_draining_worker(BACKWAVE_TEST_LOGS="all")
    assert log_messages(dead) == ["ä" * 3_000 + " last words"]
    assert log_messages(hung) == ["before the hang"]
    lines = flood.log().splitlines()
    [left_out] = re.findall(r"\[… ([\d,]+) lines left out …\]", flood.log())
    assert len(lines) - 1 + int(left_out.replace(",", "")) == 20_000
    assert (lines[0].split(": ")[1], lines[-1].split(": ")[1]) == ("line 0", "line 19999")


@once
def test_the_lines_of_a_killed_worker_stay_beside_those_of_the_next_attempt(tmp_path):
    result = handlers.waits.enqueue(str(tmp_path / "go"))
    with worker_with_job_logs() as process:
        wait_until(result.log)
        process.send(signal.SIGKILL)
        process.wait()
    end_lease(get_job_row(result))
    (tmp_path / "go").touch()
    with worker_with_job_logs():
        result.wait(processes.WAIT_TIMEOUT)
        wait_until(lambda: log_messages(result, 2) == ["before the wait", "after the wait"])
    assert log_messages(result, 1) == ["before the wait"]


@pytest.mark.only_on("postgres")
def test_a_locked_table_of_logs_delays_no_heartbeat_and_no_outcome_and_loses_nothing(tmp_path):
    result = handlers.waits.enqueue(str(tmp_path / "go"))
    other = connection.copy()
    try:
        other.set_autocommit(False)
        other.cursor().execute(f"LOCK TABLE {Log._meta.db_table} IN EXCLUSIVE MODE")
        with worker_with_job_logs(
            arguments=("--lease", "20")
        ) as process:  # a statement gives up after half a lease
            process.wait_for("action=logs_failed lost=0")
            wait_for_renewal(get_job_row(result))
            (tmp_path / "go").touch()
            assert wait_for_state(get_job_row(result), JobState.SUCCEEDED).attempt == 1
            other.rollback()
            wait_until(lambda: log_messages(result) == ["before the wait", "after the wait"])
    finally:
        other.close()


@once
@pytest.mark.parametrize("order", ["first", "last"])
def test_sentry_and_opentelemetry_get_the_record_too(order, tmp_path):
    file = str(tmp_path / "journal")
    result = handlers.tracked.enqueue(file)
    run_draining_worker(BACKWAVE_TEST_LOGS="all", BACKWAVE_TEST_TRACKERS=order, BACKWAVE_TEST_JOURNAL=file)
    got = [line for line in read_journal(file) if "for all three" in line]
    assert sorted(got) == [f"{who} for all three {result.id}" for who in ("otel", "sentry")]
    assert log_messages(result) == ["for all three"]


@once
def test_in_development_a_job_is_one_readable_line():
    good, bad = handlers.silent.enqueue(), handlers.says.using(max_attempts=1).enqueue("a", fails=True)
    lines = processes.run_in_terminal("backwave_worker", "--drain", **SETTINGS, BACKWAVE_TEST_DEBUG="yes")
    [line] = [line for line in lines if good.id[-8:] in line]
    assert re.fullmatch(rf"\[[\d:]{{8}}\] {good.task.job_name} …\w+ \x1b\[32;1msucceeded after .*", line)
    ends = [re.sub(r"\x1b\[[\d;]*m|^.*…\w+ |after [^,]*", "", line) for line in lines if bad.id[-8:] in line]
    assert ends == ["INFO info a", "WARNING library a", "failed , failures=1/1 next=dead-lettered"]
    assert sum("Traceback" in line for line in lines) == 1
    assert not any("action=" in line or "Task id=" in line for line in lines)
    assert log_messages(bad) == ["info a", "library a"]


@once
def test_log_lines_use_key_value_format_when_piped_or_debug_is_off():
    handlers.silent.enqueue()
    process = run_draining_worker(BACKWAVE_TEST_DEBUG="yes")
    assert process.lines_with("action=attempt_ended")
    assert not process.lines_with("Task id=")
    handlers.silent.enqueue()
    assert any(
        "INFO action=attempt_ended" in line
        for line in processes.run_in_terminal("backwave_worker", "--drain", **SETTINGS)
    )
