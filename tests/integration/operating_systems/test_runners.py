"""Whatever becomes of a handler in a runner, its job gets an outcome, and none of its programs is left."""

import sys

import pytest
from shop import jobs
from shop.models import Entry

from tests.integration.operating_systems.support import (
    not_on_macos,
    wait_for_error,
    wait_for_exit,
    wait_for_result,
)


@pytest.mark.database
def test_a_runner_has_the_workers_environment_and_commits(project):
    result = jobs.book_in_runner.enqueue("apart")

    assert project.worker("--drain").exit_code() == 0

    assert wait_for_result(result).return_value == {"prefix": sys.prefix, "filling": "x" * 60_000}
    assert Entry.objects.get().what == "apart"


def test_a_time_out_kills_also_a_handler_that_keeps_the_interpreter_lock(project):
    hanging, spinning = jobs.hang.enqueue(), jobs.spin.enqueue()
    worker = project.worker()
    program = project.process("program")

    assert "in hang" in wait_for_error(hanging)
    wait_for_exit(program)
    assert "Time" in wait_for_error(spinning)
    worker.stop()


def test_runner_crash_is_recorded_with_its_signal_and_stack(project):
    result, worker = jobs.crash.enqueue(), project.worker()
    program = project.process("program")

    assert ("0xC0000005" if sys.platform == "win32" else "SIGSEGV") in wait_for_error(result)
    assert "in crash" in wait_for_error(result)
    wait_for_exit(program)
    worker.stop()


@not_on_macos
def test_failed_attempts_subprocess_is_killed_before_the_outcome_is_recorded(project):
    result, worker = jobs.fail_beside_a_program.enqueue(), project.worker()
    program, runner = project.process("program"), project.process("runner")
    assert not program.has_exited

    project.release("runner")

    assert "ValueError" in wait_for_error(result)
    assert program.has_exited
    assert not runner.has_exited
    worker.stop()


@not_on_macos
def test_max_memory_covers_the_runner_and_optionally_its_subprocesses(project):
    results, worker = (
        (jobs.exceed_max_memory.enqueue(), jobs.exceed_max_memory_in_a_program.enqueue()),
        project.worker(),
    )
    program = project.process("program")

    for result in results:
        assert "more than max_memory=300" in wait_for_error(result)
    assert program.has_exited
    worker.stop()


@not_on_macos
def test_a_hard_kill_of_the_worker_ends_a_busy_runner_and_its_program(project):
    jobs.spin_beside_a_program.enqueue()
    worker = project.worker()
    left = project.process("runner"), project.process("program")

    worker.process().kill()

    wait_for_exit(*left)


def test_celerys_tasks_run_with_both_time_limits(project):
    code = (
        "from shop.celery import add, exceed_hard_limit, exceed_soft_limit; "
        "add.delay(2, 2); exceed_soft_limit.delay(); exceed_hard_limit.delay()"
    )
    assert project.start("shell", "-c", code, CELERY_APP="shop.celery").exit_code() == 0

    worker = project.worker("-c", "1", "--drain", CELERY_APP="shop.celery")
    runner = project.process("hard")

    assert worker.exit_code() == 0
    assert (project.note("sum"), project.note("soft")) == ("4", "interrupted")
    assert "reached its time limit" in worker.output
    assert runner.has_exited
