"""A job that deletes its working directory doesn't fail the jobs that need one after it."""

import os

from django_backwave.worker.leftovers.directory import WorkingDirectory
from tests.worker.leftovers.support import (
    WITH_WORKERS,
    HeldJob,
    enqueue,
    in_each_place,
    perform,
    run_failing_job,
    wait_for_output,
    wait_for_touches,
    worker,
)
from tests.worker.support import reload_job

pytestmark = [*WITH_WORKERS]


@in_each_place
def test_next_job_starts_in_the_original_directory(place):
    with worker():
        original = perform("report_directory", place=place)
        perform("enter_and_delete_directory", place=place)

        assert perform("report_directory", place=place) == original


def test_only_slot_goes_back_although_prefetched_jobs_wait():
    for _ in range(50):  # a worker prefetches quick jobs, if they have attempts to spare
        enqueue("report_process_id", max_attempts=2)
    reports = []
    for _ in range(30):
        enqueue("enter_and_delete_directory", max_attempts=2)
        reports.append(enqueue("report_directory", max_attempts=2))

    with worker("--concurrency", "1") as process:
        assert {wait_for_output(job) for job in reports} == {os.getcwd()}

    assert {reload_job(job).failures for job in reports} == {0}
    assert len(process.lines_with("action=directory_deleted")) == 1


def test_relative_paths_of_a_running_job_never_move_into_the_project(tmp_path):
    with worker("--heartbeat-file", str(tmp_path / "alive")) as process:
        held = HeldJob(tmp_path / "held", "list_deleted_directory_after_go_file")
        run_failing_job("report_directory")
        process.wait_for("action=directory_deleted")
        wait_for_touches(tmp_path / "alive")

        assert held.finish() == []
        assert perform("report_directory") == os.getcwd()


def test_job_in_a_runner_does_not_keep_the_worker_in_a_deleted_directory(tmp_path):
    with worker():
        held = HeldJob(tmp_path / "held", place="runner")
        perform("enter_and_delete_directory")

        assert perform("report_directory") == os.getcwd()
        held.finish()


def test_existing_directory_that_a_job_has_entered_stays_until_it_is_deleted(tmp_path):
    (folder := tmp_path / "folder").mkdir()
    with worker() as process:
        perform("enter_directory", folder)
        run_failing_job()
        assert perform("report_directory") == str(folder)

        folder.rmdir()
        process.wait_for("action=directory_deleted")
        assert perform("report_directory") == os.getcwd()


def test_deleted_release_folder_is_not_taken_for_a_leftover(tmp_path, monkeypatch):
    (release := tmp_path / "release").mkdir()
    monkeypatch.chdir(release)
    directory = WorkingDirectory()

    release.rmdir()

    assert not directory.needs_restoring()
