"""Tasks that start only once survive outages and signals, as they do under Celery."""

import os
import signal
import time
from collections import Counter
from contextlib import suppress
from uuid import uuid4

import pytest
from django.db import connection

from django_backwave import JobState
from django_backwave.core.states import UNFINISHED
from django_backwave.models import Job
from tests.contrib.celery.support import SETTINGS, wait_for_result, worker
from tests.support.processes import read_journal, wait_until
from tests.support.tcp_proxy import Proxy
from tests.worker.project import Project, wait_for_exit_code

pytestmark = [pytest.mark.django_db(transaction=True)]


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.parametrize(
    ("lease", "visibility", "expected"), [(60, None, 300), (900, None, 900), (60, 120, 120), (60, 86400, 300)]
)
def test_only_a_task_that_cannot_run_again_has_a_longer_lease(
    tasks, settings, monkeypatch, lease, visibility, expected
):
    settings.BACKWAVE = settings.BACKWAVE | {"LEASE": lease}
    monkeypatch.setitem(tasks.app.conf.broker_transport_options, "visibility_timeout", visibility)
    Job.objects.exists()
    tasks.add.delay(1, 2), tasks.app.send_task("elsewhere")
    tasks.dies_late.delay("late"), tasks.dies_atomic.delay("atomic")

    leases = dict(Job.objects.values_list("name", "lease_seconds"))
    assert leases == {"add": expected, "elsewhere": expected, "dies_late": None, "dies_atomic": None}


@pytest.mark.slow
@pytest.mark.only_on("postgres")
@pytest.mark.parametrize(
    ("fault", "lease", "seconds"),
    [("cut", 2, 6), ("cut", 60, 75), ("hold", 60, 75)],
)
def test_running_tasks_outlast_an_outage_and_succeed_once(tasks, fault, lease, seconds):
    long, short, chained = (uuid4().hex for _ in range(3))
    database = connection.settings_dict
    with Proxy(int(database["PORT"])) as proxy:
        url = f"postgres://{database['USER']}:{database['PASSWORD']}@127.0.0.1:{proxy.port}/postgres"
        with worker("-c", "3", "--lease", str(lease), BACKWAVE_TEST_DATABASE_URL=url):
            tasks.held.delay(long), tasks.held.delay(short)
            (tasks.held.s(chained) | tasks.note.si("follows")).delay()
            wait_until(lambda: {long, short, chained} <= set(read_journal(tasks.JOURNAL)))
            getattr(proxy, fault)()
            back_at = time.monotonic() + seconds
            (tasks.FOLDER / short).touch(), (tasks.FOLDER / chained).touch()
            wait_until(lambda: time.monotonic() > back_at)
            proxy.restore()
            (tasks.FOLDER / long).touch()
            wait_until(lambda: not Job.objects.filter(state__in=UNFINISHED).exists())

    assert list(Job.objects.values_list("state", "failures")) == [(JobState.SUCCEEDED, 0)] * 4
    noted = Counter(read_journal(tasks.JOURNAL))
    assert [noted[each] for each in (long, short, chained, "follows")] == [1] * 4


@pytest.mark.slow
@pytest.mark.only_on("sqlite")
@pytest.mark.parametrize(
    "form",
    [
        pytest.param([], id="alone"),
        pytest.param(["--processes", "2"], id="supervised"),
        pytest.param(["--with", "sleep 600", "-P", "threads"], id="with, in threads"),
        pytest.param(["--pool-start-method", "spawn"], id="fresh runners"),
    ],
)
def test_running_task_survives_signals_sent_to_all_worker_processes(tasks, tmp_path, form):
    name = uuid4().hex
    Job.objects.exists()
    sent = tasks.held.delay(name)
    with Project(tmp_path).manage("backwave_worker", "-c", "1", *form, **SETTINGS) as process:
        wait_until(lambda: name in read_journal(tasks.JOURNAL))
        if "threads" not in form:
            process.wait_for("action=runner_started")
        apart = process.lines_with("action=runner_started") + process.lines_with("action=template_started")
        groups = [process.pid, *(int(line.partition("pid=")[2].split()[0]) for line in apart)]

        def send(number):
            for group in groups:
                with suppress(ProcessLookupError):  # an idle worker has ended, with its template
                    os.killpg(group, number)

        for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP, signal.SIGQUIT):
            send(number)
        wait_until(lambda: send(signal.SIGTERM) or process.lines_with("action=signal_ignored"), what=process)
        (tasks.FOLDER / name).touch()
        # If the last SIGTERM is handled only after the job has ended, it rightly ends the worker.
        assert wait_for_exit_code(process) in (0, 128 + signal.SIGTERM)

    assert (sent.result, Job.objects.get().state) == (f"{name} ended", JobState.SUCCEEDED)


@pytest.mark.slow
@pytest.mark.only_on("sqlite")
def test_acks_late_task_runs_again_if_shutdown_kills_its_subprocess(tasks, tmp_path):
    with worker("-c", "1") as process:
        sent = tasks.converts.delay(str(tmp_path))
        [program] = wait_until(lambda: read_journal(tmp_path / "program"))
        for pid in (process.pid, int(program)):
            os.kill(pid, signal.SIGTERM)
        assert process.wait() == 0
    (tmp_path / "go").touch()

    with worker("-c", "1"):
        assert wait_for_result(sent) == "converted"
    assert Job.objects.get().failures == 0
