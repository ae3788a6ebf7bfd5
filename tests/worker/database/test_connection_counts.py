"""How many connections a real worker needs, and what it does when other clients compete for them."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
from django.db import connection

from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.worker.database.connect_timeout import BRIEF_SECONDS
from tests.app.models import Entry
from tests.support.processes import read_journal, wait_until
from tests.worker.connection_limit import connection_limited_user
from tests.worker.database.support import CONNECTION_HANDLERS, all_succeed, enqueue_competing_jobs
from tests.worker.support import worker

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.only_on("postgres", "mysql"),
]

SHORT = "action=too_few_connections"
KINDS = ("write_in_thread", "write_atomically", "write_async")


@contextmanager
def client_that_takes_every_free_place(user):
    """Keep connecting as this user, and hold each connection until the block ends."""
    driver, params = connection.Database, connection.get_connection_params()
    params |= {"user": user.name, "password": user.name}
    has_ended = threading.Event()

    def take_places():
        with ExitStack() as held:
            while not has_ended.wait(0.005):
                with suppress(driver.OperationalError):
                    held.enter_context(closing(driver.connect(**params)))

    with ThreadPoolExecutor(1) as thread:
        taking = thread.submit(take_places)
        try:
            yield
        finally:
            has_ended.set()
        taking.result()


def test_worker_needs_no_more_connections_than_the_manual_says(tmp_path):
    concurrency = 4
    per_job = 1 if connection.vendor == "postgresql" else 2
    jobs = enqueue_competing_jobs(tmp_path, KINDS, 8)

    with (
        connection_limited_user(3 + per_job * concurrency) as user,
        worker("--concurrency", str(concurrency), **CONNECTION_HANDLERS, **user.environment) as process,
    ):
        assert all_succeed(jobs)

    assert not process.lines_with(SHORT)


def test_each_job_runs_once_while_another_client_takes_every_free_place(tmp_path):
    jobs = enqueue_competing_jobs(tmp_path, (*KINDS, "write_in_runner"), 10)
    done = Job.objects.filter(pk__in=[each.pk for each in jobs], state=JobState.SUCCEEDED)

    with (
        connection_limited_user(9) as user,
        worker("--concurrency", "4", **CONNECTION_HANDLERS, **user.environment),
    ):
        wait_until(done.exists)
        with client_that_takes_every_free_place(user):
            end = time.monotonic() + 2 * BRIEF_SECONDS  # long enough for unstarted jobs to be released
            wait_until(lambda: time.monotonic() > end or done.count() == len(jobs))

        assert all_succeed(jobs)

    keys = sorted(read_journal(tmp_path / "journal"))
    assert keys == sorted(set(keys)) == sorted(Entry.objects.values_list("key", flat=True))
    assert len(keys) == len(jobs)
