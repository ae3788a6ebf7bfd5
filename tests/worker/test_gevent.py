"""A worker names gevent in the errors that its monkey-patching causes, and in no others."""

import pytest
from django.db import DatabaseError, OperationalError

from django_backwave.core.states import JobState
from django_backwave.worker.gevent_errors import gevent_advice
from tests.support.factories import ready_job
from tests.support.optional_programs import require_module
from tests.worker.project import FILES, Project
from tests.worker.support import reload_job

pytestmark = [pytest.mark.rest, pytest.mark.only_on("sqlite")]

ADVICE = "gevent has monkey-patched threading"


def drain_with_gevent(folder, *, before="", options=""):
    require_module("gevent")
    project = Project(folder)
    patch = f"from gevent import monkey\nmonkey.patch_all({options})\n"
    project.write("manage.py", before + patch + FILES["manage.py"])
    with project.manage("backwave_worker", "--drain") as worker:
        worker.wait()
        return worker


@pytest.mark.process
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("before", "error"),
    [("", "async context"), ("import django\ndjango.setup()\n", "cannot be reached")],
    ids=["before setup", "after setup"],
)
def test_the_error_after_patch_all_names_gevent(tmp_path, before, error):
    worker = drain_with_gevent(tmp_path, before=before)

    assert worker.code == 1
    assert worker.lines_with(error), worker
    assert worker.lines_with(ADVICE), worker


@pytest.mark.process
@pytest.mark.django_db(transaction=True)
def test_a_worker_still_runs_if_gevent_leaves_threads_alone(tmp_path):
    job = ready_job(now=None, name="shop.jobs.mail")

    worker = drain_with_gevent(tmp_path, options="thread=False, queue=False")

    assert reload_job(job).job_state is JobState.SUCCEEDED, worker
    assert not worker.lines_with(ADVICE)


@pytest.mark.parametrize(
    ("error", "is_patched", "is_blamed"),
    [(DatabaseError(), True, True), (DatabaseError(), False, False), (OperationalError(), True, False)],
)
def test_gevent_is_blamed_for_no_outage_and_only_if_it_has_patched(monkeypatch, error, is_patched, is_blamed):
    require_module("gevent")
    monkeypatch.setattr("gevent.monkey.is_module_patched", lambda name: is_patched)

    assert (gevent_advice(error) is not None) is is_blamed
