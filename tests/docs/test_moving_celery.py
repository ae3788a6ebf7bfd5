"""The manual's command and its recipe move Celery's waiting tasks out of a real Redis and RabbitMQ."""

import shlex
from datetime import UTC, datetime

import pytest

from django_backwave import JobState
from django_backwave.models import Job
from tests.amqp.conftest import rabbit, rabbitmq_node  # noqa: F401 - fixtures
from tests.docs.code_blocks import find_code_block
from tests.docs.moving import PAGE, add_recipes, lines_left_behind
from tests.docs.project import Project
from tests.support.optional_programs import require_module

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow, pytest.mark.repeat_on("postgres")]

LATER = datetime(2100, 1, 15, 9, 30, 20, tzinfo=UTC)
APP = """
from celery import Celery
from kombu import Exchange, Queue

app = Celery("shop", broker="backwave://", broker_transport_options={options})
feeds = Exchange("feeds", type="topic")
app.conf.task_queues = [Queue("celery"), Queue("news", feeds, "news.#"), Queue("archive", feeds, "#")]

@app.task(name="send")
def send(): ...
"""
SEND = """
import datetime, os
from kombu import Queue
from shop.tasks import app, send

old = app.connection_for_write({url!r}, transport_options={{"confirm_publish": True}})

def send_to_old_broker(task_id, **options):
    send.apply_async(task_id=task_id, connection=old, **options)

send_to_old_broker("held", eta={later!r})
held = Queue("celery", channel=old.default_channel).get()  # as a worker holds a delayed task
send_to_old_broker("urgent", priority=4, compression="gzip")
send_to_old_broker("revoked")
send_to_old_broker("named", queue="mail")
"""
STOP_WORKER = "old.close()"
KILL_WORKER_AFTER_MORE_TASKS = """
send_to_old_broker("topic", exchange="feeds", routing_key="news.sport", declare=app.conf.task_queues)
old.Producer().publish("no task", routing_key="mail")
os._exit(0)
"""
KILL_AFTER_THE_FIRST_COMMIT = """
import os, kombu
from django.core.management import call_command

kombu.Message.ack = lambda message: os._exit(0)
call_command("move_old_jobs")
os._exit(1)
"""
MOVED = [("held", "celery"), ("named", "mail"), ("revoked", "celery"), ("urgent", "celery")]


@pytest.fixture(params=["redis", "rabbitmq"])
def old_broker(request):
    if request.param == "redis":
        require_module("redis")
        yield f"redis://127.0.0.1:{request.getfixturevalue('redis_port')}/0"
    else:
        node = request.getfixturevalue("rabbit")
        yield f"amqp://127.0.0.1:{node.port}//"
        node.clear("celery", "mail", "news", "archive")


def fill_old_broker(folder, url, ending, **transport_options):
    settings = 'BACKWAVE = {"CELERY_APP": "shop.tasks"}'
    project = Project(folder, settings, tasks=APP.format(options=transport_options))
    project.run_script(SEND.format(url=url, later=LATER) + ending)
    assert not Job.objects.exists()
    return project


def run_celery(project, command):
    program, *arguments = shlex.split(command.replace("-A proj", "-A shop.tasks"))
    project.run_command(*arguments, module=program)


def moved_tasks():
    return sorted(Job.objects.values_list("tags__value", "queue"))


def job_of(task_id):
    return Job.objects.get(tags__value=task_id)


def test_celery_migrate_moves_the_tasks_of_stopped_workers(tmp_path, old_broker):
    project = fill_old_broker(tmp_path, old_broker, STOP_WORKER)
    command = find_code_block("celery.md", "proj migrate").removeprefix("$ ").replace("redis://…", old_broker)

    for _ in range(2):
        run_celery(project, command)
    project.run_script("from shop.tasks import app; app.control.revoke(['revoked'])")

    assert moved_tasks() == MOVED
    assert job_of("held").due_at == LATER
    assert job_of("urgent").priority == 4
    assert job_of("revoked").state == JobState.CANCELLED
    project.manage("backwave_worker", "--drain", "-P", "solo")
    assert job_of("urgent").state == job_of("named").state == JobState.SUCCEEDED


def test_the_recipe_moves_what_celery_migrate_would_miss_or_double(tmp_path, old_broker):
    options = {"global_keyprefix": "shop:", "priority_steps": list(range(10))}
    project = fill_old_broker(tmp_path, old_broker, KILL_WORKER_AFTER_MORE_TASKS, **options)
    add_recipes(project, "move_from_celery", "move_celery_tasks")
    recipe = find_code_block(PAGE, "OLD_BROKER =").replace("proj.celery", "shop.tasks")
    settings = f"OLD_BROKER = {old_broker!r}\nQUEUES += ['news', 'archive']"
    project.write(move_from_celery=recipe + settings)
    project.run_script(KILL_AFTER_THE_FIRST_COMMIT)
    assert Job.objects.count() == 1

    for _ in range(2):
        [left_behind] = lines_left_behind(project.run_command("move_old_jobs", status=1).stdout)
        assert "only Celery's tasks of protocol 2" in left_behind

    assert moved_tasks() == sorted([*MOVED, ("topic", "archive"), ("topic", "news")])
    assert job_of("held").due_at == LATER
    project.manage("backwave_worker", "--drain", "-P", "solo")
    assert job_of("urgent").state == JobState.SUCCEEDED
