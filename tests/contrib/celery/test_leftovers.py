"""What one Celery task leaves in its process doesn't fail later tasks, whatever the pool."""

import pytest

from tests.contrib.celery.support import wait_for_result, worker

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

TASKS = {"BACKWAVE_TEST_MODULES": "tests.worker.leftovers.celery_tasks"}


def perform(tasks, *args):
    sent = tasks.app.send_task("leftovers.celery", args)
    result = wait_for_result(sent)
    assert sent.successful(), result
    return result


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo"])
def test_task_finds_open_streams_and_a_working_directory(tasks, pool):
    with worker("--pool", pool, "-c", "1", **TASKS):
        original = perform(tasks, "report_directory")
        perform(tasks, "leave_stream_closed", "stdout")
        perform(tasks, "print_line", "stdout")
        perform(tasks, "enter_and_delete_directory")

        assert perform(tasks, "report_directory") == original


def test_pool_process_is_replaced_after_a_leak_of_descriptors(tasks):
    with worker("-c", "1", **TASKS):
        leaking = perform(tasks, "leak_descriptors")

        assert perform(tasks, "open_many_files") != leaking


def test_failed_task_makes_a_worker_with_threads_report_a_leak_of_descriptors(tasks):
    with worker("--pool", "threads", **TASKS) as process:
        perform(tasks, "leak_descriptors")
        tasks.app.send_task("leftovers.celery", ["open_many_files"])

        process.wait_for("action=descriptors_leaked")
