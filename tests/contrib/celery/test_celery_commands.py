"""Celery's own programs beside ours: beat, and the worker that drains the old broker."""

import subprocess
import sys
from contextlib import contextmanager

import pytest
from django.db import connections

from django_backwave.models import Job
from tests.contrib.celery.support import SETTINGS, wait_for_result, worker
from tests.support.databases import child_environment
from tests.support.optional_programs import require_module, require_program
from tests.support.ports import free_port
from tests.support.postgres_server import PostgresServer
from tests.support.processes import Process, wait_until
from tests.worker.database_servers import alias_on, query_column, server_environment

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.repeat_on("postgres", "mysql"),
]


@contextmanager
def running_process(*command, **changes):
    process = Process(list(command), child_environment(**SETTINGS, **changes))
    try:
        yield process
    except BaseException as error:
        error.add_note(str(process))
        raise
    finally:
        process.end()


def celery(*arguments, **changes):
    return running_process(
        sys.executable, "-m", "celery", "-A", "tests.contrib.celery.project", *arguments, **changes
    )


def wait_for_another_job(using="default"):
    before = Job.objects.using(using).count()
    wait_until(lambda: Job.objects.using(using).count() > before)


@pytest.mark.only_on("postgres")
def test_beat_sends_again_after_a_restart_of_the_database(tasks, tmp_path):
    with (
        PostgresServer() as server,
        alias_on(server, "own") as own,
        celery("beat", "-s", str(tmp_path / "beat"), **server_environment(server)) as beat,
    ):
        wait_for_another_job(own)
        connections[own].close()
        server.stop("immediate")
        beat.wait_for("Message Error")
        server.start()

        wait_for_another_job(own)


@pytest.mark.only_on("mysql")
def test_beat_loses_no_task_when_its_connection_is_cut(tasks, tmp_path):
    others = "SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID()"
    before = set(query_column("default", others))
    with celery("beat", "-s", str(tmp_path / "beat")) as beat:
        wait_for_another_job()
        for session in wait_until(lambda: set(query_column("default", others)) - before):
            query_column("default", f"KILL {session}")

        wait_for_another_job()
        assert not beat.lines_with("Message Error")


@pytest.mark.parametrize(
    ("flags", "variables", "words"),
    [
        (["-b", "filesystem://"], {}, "would send its tasks to filesystem://"),
        ([], {"BROKER_URL": "filesystem://"}, "would send its tasks to filesystem://"),
        ([], {"CELERY_BROKER": "filesystem://"}, "would send its tasks to filesystem://"),
        ([], {"BACKWAVE_TEST_BEAT": "1"}, "would send each task twice"),
    ],
)
def test_misconfigured_beat_exits_even_with_celery_skip_checks(tasks, tmp_path, flags, variables, words):
    with celery(*flags, "beat", "-s", str(tmp_path / "beat"), CELERY_SKIP_CHECKS="1", **variables) as beat:
        assert beat.wait() != 0
        assert beat.lines_with(words)


def test_celery_s_own_worker_is_refused(tasks):
    with celery("worker", "-P", "solo") as process:
        assert process.wait() != 0
        assert process.lines_with("Start manage.py backwave_worker")


SENDS = """
from celery import chord
from tests.contrib.celery.project import add, flaky, replaced, total
(add.s(1, 2) | add.s(3).set(task_id="old-chain")).delay()
chord([add.s(1, 2), add.s(3, 4)])(total.s().set(task_id="old-chord"))
flaky.apply_async([2], task_id="old-retry")
replaced.apply_async(task_id="old-replaced")
"""


def test_draining_the_old_redis_broker_completes_all_its_tasks(tasks, tmp_path):
    require_program("redis-server")
    require_module("redis")
    from redis import Redis

    port = free_port()
    url = f"redis://127.0.0.1:{port}"
    # Redis logs to its standard output, unless it is told otherwise.
    options = f"--bind 127.0.0.1 --port {port} --logfile /dev/stderr --save".split()
    with (
        running_process("redis-server", *options, "", "--dir", str(tmp_path)) as server,
        Redis.from_url(url) as old,
    ):
        server.wait_for("Ready to accept connections")
        subprocess.run(
            [sys.executable, "-c", SENDS], env=child_environment(CELERY_BROKER_URL=url), check=True
        )
        assert (old.llen("celery"), Job.objects.count()) == (6, 0)

        with celery("worker", "-P", "solo", CELERY_BROKER_READ_URL=url), worker("-c", "1"):
            sent = [tasks.app.AsyncResult(f"old-{each}") for each in ("chain", "chord", "retry", "replaced")]
            assert list(map(wait_for_result, sent)) == [6, 10, [2, None], 7]
            wait_until(lambda: not old.exists("celery", "unacked"))

    assert {"add", "total", "flaky"} <= set(Job.objects.values_list("name", flat=True))
