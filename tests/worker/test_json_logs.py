"""The manual's `LOGGING` for JSON, in a real worker."""

import json

import pytest

from tests.docs.code_blocks import DOCS, code_blocks
from tests.support.factories import ready_job
from tests.support.optional_programs import require_module
from tests.worker.project import FILES, Project

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

JOBS = """
from django_backwave import job


@job
def pay(works):
    if not works:
        raise ConnectionError("no gateway")
"""


def json_project(tmp_path, more_settings=""):
    require_module("pythonjsonlogger")
    [logging] = (each.code for each in code_blocks(DOCS / "problems.md") if "JsonFormatter" in each.code)
    project = Project(tmp_path)
    settings = [FILES["config/settings.py"], "DEBUG = False", logging, more_settings]
    project.write("config/settings.py", "\n".join(settings))
    project.write("shop/jobs.py", JOBS)
    return project


def run_worker_and_parse_logs(project):
    with project.manage("backwave_worker", "--drain") as worker:
        worker.wait_for("action=worker_stopped")
        return [json.loads(line) for line in worker.lines_with("action=")]


def test_json_records_have_action_and_attempt_fields(tmp_path):
    project = json_project(tmp_path)
    paid, unpaid = (
        ready_job(
            now=None, name="shop.jobs.pay", queue="card payments", payload=json.dumps(call), max_attempts=1
        )
        for call in ({"args": [True], "kwargs": {}}, {"args": [False], "kwargs": {}})
    )

    records = run_worker_and_parse_logs(project)

    assert all(each["message"].startswith(f"action={each['action']} ") for each in records)
    ends = {each["job_id"]: each for each in records if each["action"] == "attempt_ended"}
    for job, outcome, error in ((paid, "succeeded", None), (unpaid, "failed", "builtins.ConnectionError")):
        facts = [
            ends[str(job.pk)][name] for name in ("job_name", "queue", "attempt", "outcome", "error_class")
        ]
        assert facts == ["shop.jobs.pay", "card payments", 1, outcome, error]
        assert isinstance(ends[str(job.pk)]["duration"], float)


RECORD_FACTORY = """
import logging


def with_error_class(*args, **kwargs):
    record = logging.LogRecord(*args, **kwargs)
    record.error_class = "the project's own"
    return record


logging.setLogRecordFactory(with_error_class)
"""


def test_attribute_set_by_a_log_record_factory_is_not_overwritten(tmp_path):
    project = json_project(tmp_path, RECORD_FACTORY)
    ready_job(now=None, name="shop.jobs.pay", payload=json.dumps({"args": [True], "kwargs": {}}))

    records = run_worker_and_parse_logs(project)

    ends = [each for each in records if each["action"] == "attempt_ended"]
    assert [each["error_class"] for each in ends] == ["the project's own"]
