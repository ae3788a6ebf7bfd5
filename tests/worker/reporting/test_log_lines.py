"""Which lines a worker writes about a healthy job, and that it restores the project's log levels."""

import io
import logging
import threading
from unittest.mock import Mock

import pytest
from django.core.management import call_command
from django.core.management.color import no_style
from django.tasks.signals import logger as tasks_logger

from django_backwave import JobState
from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core.protocol import SettleVerdict
from django_backwave.features.logs.levels import restoring_levels
from django_backwave.management.console import log_to_console
from django_backwave.worker.reporting import console_handler
from django_backwave.worker.reporting.reporter import Reporter
from django_backwave.worker.running.execution import Execution
from django_backwave.worker.running.state import ResolvedHandler, SharedAttemptSettings
from tests.core.driver_harness import make_claimed
from tests.support.processes import read_journal, run_command
from tests.worker.reporting.support import drain_with_reports, enqueue_doomed_jobs, enqueue_task
from tests.worker.support import enqueue

PACKAGE_LOGGER = logging.getLogger("django_backwave")

real_worker = pytest.mark.django_db(transaction=True)


@real_worker
@pytest.mark.slow
@pytest.mark.only_on("sqlite")
@pytest.mark.parametrize(("logging_name", "djangos_lines"), [("root", 0), ("tasks logger named", 2)])
def test_djangos_lines_repeat_the_workers_only_on_request(tmp_path, logging_name, djangos_lines):
    job = enqueue("write_to_journal", tmp_path / "journal", "paid")

    process = drain_with_reports(tmp_path, BACKWAVE_TEST_LOGGING=logging_name, BACKWAVE_TEST_RECEIVERS="yes")

    assert len(process.lines_with(f"job={job.pk}")) == 1
    assert len(process.lines_with(f"Task id={job.pk}")) == djangos_lines
    assert read_journal(tmp_path / "finished") == [f"{job.pk} succeeded"]


@real_worker
@pytest.mark.slow
@pytest.mark.only_on("sqlite")
@pytest.mark.parametrize(
    "environment",
    [
        {"BACKWAVE_TEST_LOGGING": "default"},
        {"BACKWAVE_TEST_LOGGING": "root only mails"},
        {"BACKWAVE_TEST_LOGGING": "console on the worker's logger"},
        {"BACKWAVE_TEST_LOGGING": "console for the worker's errors"},
        {"BACKWAVE_TEST_LOGGING": "console on the package's logger"},
        {"BACKWAVE_TEST_LOGGING": "console for development only"},
        {"BACKWAVE_TEST_BASIC_CONFIG": "yes"},
    ],
    ids=lambda environment: " ".join(*environment.items()).removeprefix("BACKWAVE_TEST_"),
)
def test_each_line_appears_exactly_once(tmp_path, environment):
    healthy, [doomed] = enqueue("write_to_journal", tmp_path / "journal", "paid"), enqueue_doomed_jobs(1)

    # Without the checks, the handlers' modules are imported after the worker has set up its logging.
    process = drain_with_reports(tmp_path, "--skip-checks", **environment)

    for part in ("action=worker_started", f"job={healthy.pk}", f"job={doomed.pk}", "action=worker_stopped"):
        assert len(process.lines_with(part)) == 1, process


@real_worker
@pytest.mark.slow
@pytest.mark.only_on("sqlite")
def test_logger_that_the_project_has_silenced_prints_no_info(tmp_path):
    enqueue_task("log_line", "shop.customers", logging.INFO, "ana@example.com")
    enqueue_task("log_line", "shop.customers", logging.WARNING, "the address is unknown")
    enqueue_task("log_line", "shop.orders", logging.INFO, "the order is packed")

    process = drain_with_reports(tmp_path, BACKWAVE_TEST_LOGGING="customers silenced")

    assert not process.lines_with("ana@example.com")
    assert process.lines_with("the address is unknown")  # Python prints that in any process
    assert process.lines_with("the order is packed")


@real_worker
@pytest.mark.slow
@pytest.mark.only_on("sqlite")
@pytest.mark.parametrize("logging_name", ["default", "root"])
def test_quiet_worker_prints_nothing_about_a_healthy_job(tmp_path, logging_name):
    # With a root handler, the project has asked for its own INFO lines.
    level = logging.INFO if logging_name == "default" else logging.DEBUG
    job = enqueue_task("log_line", "tests.shop", level, "the order is packed")
    environment = {"BACKWAVE_TEST_FOLDER": str(tmp_path), "BACKWAVE_TEST_LOGGING": logging_name}

    process = run_command(
        "backwave_worker",
        "--drain",
        "-v0",
        DJANGO_SETTINGS_MODULE="tests.worker.reporting.settings",
        **environment,
    )

    job.refresh_from_db()
    assert (job.state, process.code, process.lines) == (JobState.SUCCEEDED, 0, [])


def test_celerys_handler_skips_a_line_that_the_projects_console_prints(root_handler_at_info, capsys):
    logging.root.handlers = [celerys := logging.StreamHandler()]
    PACKAGE_LOGGER.handlers = [logging.StreamHandler()]

    with restoring_levels():
        log_to_console(1, no_style(), celery_handlers=[celerys])
        logging.getLogger("django_backwave.worker").info("action=worker_started")
        logging.getLogger("shop").info("the order is packed")

    assert capsys.readouterr().err == "action=worker_started\nthe order is packed\n"


@real_worker
@pytest.mark.slow
@pytest.mark.only_on("sqlite")
def test_verbose_worker_logs_each_start(tmp_path):
    job = enqueue("write_to_journal", tmp_path / "journal", "paid")

    process = drain_with_reports(tmp_path, "--verbosity", "2")

    started, ended = process.lines_with(f"job={job.pk}")
    assert f"DEBUG action=attempt_started job={job.pk} name={job.name}" in started
    assert "INFO action=attempt_ended" in ended


@pytest.mark.parametrize(
    ("verdict", "level"),
    [
        (SettleVerdict.APPLIED, logging.DEBUG),
        (SettleVerdict.STALE, logging.DEBUG),
        (SettleVerdict.CANCELLED, logging.INFO),
    ],
)
def test_job_that_was_only_claimed_ahead_is_logged_at_debug_unless_cancelled(caplog, verdict, level):
    job, switch = make_claimed(), StopSwitch(lease_ends=60.0, clock=lambda: 0.0)
    host = SharedAttemptSettings("host:1:a", "default")
    reporter, execution = Reporter(), Execution(job, ResolvedHandler.for_name(job.name), host, switch, 0.0)
    execution.report_never_started()
    reporter.start()

    with caplog.at_level(logging.DEBUG, "django_backwave.worker"):
        reporter.report_settled([(execution, verdict)], grace=0.0)
        reporter.stop()

    assert [each.levelno for each in caplog.records if "attempt_ended" in each.msg] == [level]


@pytest.fixture
def root_handler_at_info(monkeypatch):
    """Configure logging as many projects do, and undo what a worker's command leaves."""
    loggers = {logging.root: logging.INFO, logging.getLogger("django"): logging.INFO}
    loggers |= {tasks_logger: logging.NOTSET, PACKAGE_LOGGER: logging.NOTSET}
    before = {logger: logger.level for logger in loggers}
    for logger, level in loggers.items():
        logger.setLevel(level)
    handler = logging.StreamHandler(io.StringIO())
    monkeypatch.setattr(logging.root, "handlers", [handler])
    monkeypatch.setattr(PACKAGE_LOGGER, "handlers", [])
    monkeypatch.setattr(logging, "lastResort", logging.StreamHandler(io.StringIO()))
    logging.lastResort.setLevel(logging.WARNING)
    yield handler
    for logger, level in before.items():
        logger.setLevel(level)


def tasks_level_in_worker(verbosity=1):
    with restoring_levels():
        log_to_console(verbosity, no_style())
        return tasks_logger.level


@real_worker
@pytest.mark.only_on("sqlite")
@pytest.mark.usefixtures("root_handler_at_info")
def test_levels_are_as_before_after_a_worker_in_this_process():
    targets = (tasks_logger, PACKAGE_LOGGER, logging.lastResort)
    before = [each.level for each in targets]
    assert tasks_level_in_worker() == logging.WARNING

    call_command("backwave_worker", "--drain")

    assert [each.level for each in targets] == before


@pytest.mark.usefixtures("root_handler_at_info")
@pytest.mark.parametrize(
    "configure",
    [
        lambda patch: tasks_logger.setLevel(logging.INFO),
        lambda patch: patch.setattr(tasks_logger, "handlers", [logging.root.handlers[0]]),
        lambda patch: patch.setattr(PACKAGE_LOGGER, "propagate", False),
        lambda patch: PACKAGE_LOGGER.setLevel(logging.WARNING),
    ],
    ids=["it has a level", "it has a handler", "our lines go elsewhere", "our lines are off"],
)
def test_tasks_logger_keeps_its_level_if_the_project_wants_its_lines(monkeypatch, configure):
    configure(monkeypatch)
    before = tasks_logger.level

    assert tasks_level_in_worker() == before


@pytest.mark.usefixtures("root_handler_at_info")
def test_level_that_the_project_sets_while_a_worker_runs_stays():
    with restoring_levels():
        log_to_console(1, no_style())
        tasks_logger.setLevel(logging.ERROR)

    assert tasks_logger.level == logging.ERROR


def writes_of_holding_thread(log):
    """Call `log` with a logger, in a thread that holds lines. Return each write of the console's handler."""
    logger, handler = logging.Logger("alone"), console_handler.ConsoleHandler()
    handler.setStream(Mock())
    logger.addHandler(handler)
    thread = threading.Thread(target=lambda: (console_handler.hold_lines(), log(logger)))
    thread.start()
    thread.join()
    writes = [call.args[0] for call in handler.stream.write.call_args_list]
    handler.close()
    return writes


def test_held_lines_are_written_with_the_next_warning():
    def log(logger):
        logger.info("first")
        logger.info("second")
        logger.warning("third")

    assert writes_of_holding_thread(log) == ["first\nsecond\nthird\n"]


def test_line_of_another_thread_comes_after_the_held_ones():
    def log(logger):
        logger.info("held")
        other = threading.Thread(target=logger.info, args=["later"])
        other.start()
        other.join()

    assert writes_of_holding_thread(log) == ["held\nlater\n"]


def test_no_batch_has_more_bytes_than_a_pipe_takes_whole():
    def log(logger):
        for _ in range(100):
            logger.info("ä" * 50)
        console_handler.write_held_lines()

    writes = writes_of_holding_thread(log)

    assert "".join(writes) == ("ä" * 50 + "\n") * 100
    assert [len(each.encode()) for each in writes] == [4040, 4040, 2020]
