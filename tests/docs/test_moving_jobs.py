"""The recipes move waiting jobs out of the real huey, django-rq and Django-Q2."""

import json
import os
import re
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from django_backwave import JobState
from django_backwave.models import Job
from tests.docs.code_blocks import DOCS, code_blocks, find_code_block
from tests.docs.project import Project
from tests.support.optional_programs import require_module, require_program
from tests.support.ports import free_port
from tests.support.processes import Process

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.process,
    pytest.mark.extra_on("postgres", "mysql"),
]

PAGE = "moving-jobs.md"
LATER = datetime(2100, 1, 15, 9, 30, 20, tzinfo=UTC)
BERLIN = ZoneInfo("Europe/Berlin")
SCRIPT_HEAD = f"""
import datetime
from datetime import timedelta
from shop.tasks import *
LATER = {LATER!r}
"""
OLD_TASKS = """
{imports}

class Shelf:
    def count(self): ...

def done(*_): ...

{decorator}
def send(value, copies=1): ...

{decorator}
def index(value): ...

{decorator}
def removed(): ...
"""
NEW_TASKS = """
from django_backwave import job

class Shelf:
    def count(self): ...

def done(*_): ...

@job
def send(value, copies=1):
    print(value, copies)

@job(key="index:{value}", unique_for="unfinished")
def index(value): ...
"""
KILLED_COMMAND = """
import os
from django.core.management import call_command
from django.db import transaction
from django_backwave.compat import task_enqueued

def kill_at_second_job(task_result, **_):
    if task_result.args == ["second"]:
        {kill}

task_enqueued.connect(kill_at_second_job)
call_command("move_old_jobs")
os._exit(1)
"""
#: These end the process before a job commits, and between its commit and its removal from the old queue.
KILLS = ["os._exit(0)", "transaction.on_commit(lambda: os._exit(0))"]


def create_old_project(folder, settings, imports="", decorator=""):
    settings = f'TIME_ZONE = "Europe/Berlin"\n{settings}'
    return Project(folder, settings, tasks=OLD_TASKS.format(imports=imports, decorator=decorator))


def upgrade(project, module, function):
    """Rewrite the tasks, and add the page's files, with a command that calls this recipe."""
    project.write(tasks=NEW_TASKS)
    for block in code_blocks(DOCS / PAGE):
        path = project.app_folder / re.match(r"# shop/(\S+)\n", block.code)[1]
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(block.code)
    command = find_code_block(PAGE, "class Command").replace("move_from_huey", module)
    path = project.app_folder / "management" / "commands" / "move_old_jobs.py"
    path.write_text(command.replace("move_huey_tasks", function))


def move_with_kills(project):
    """Kill the command twice, let it finish, and repeat it. Return its lines about what it left behind."""
    for kill, jobs_afterwards in zip(KILLS, [1, 2], strict=True):
        project.run_script(KILLED_COMMAND.format(kill=kill))
        assert Job.objects.count() == jobs_afterwards
    first, second = (project.manage("move_old_jobs") for _ in range(2))
    assert re.sub(r"\d+ moved", "0 moved", first) == second
    return [line for line in first.splitlines() if line.startswith("Left behind: ")]


def assert_left_behind(lines, *patterns):
    unmatched = list(lines)
    for pattern in patterns:
        matches = [line for line in unmatched if re.search(pattern, line)]
        assert matches, f"{pattern} is not in {unmatched}"
        unmatched.remove(matches[0])
    assert unmatched == []


def moved_arguments():
    return sorted(job.payload["args"][0] for job in Job.objects.all())


def job_with(value):
    [job] = (job for job in Job.objects.all() if job.payload["args"] == [value])
    return job


def assert_common_jobs_were_moved(project):
    assert job_with("delayed").due_at == LATER
    project.run_script("from shop.tasks import index; assert not index.enqueue('keyed').created")
    assert job_with("first").due_at < job_with("second").due_at
    printed = project.manage("backwave_worker", "--drain", "--concurrency", "1")
    assert {"first 1", "second 2"} <= set(printed.splitlines())


HUEY_SETTINGS = """
DEBUG = True
INSTALLED_APPS += ["huey.contrib.djhuey"]
HUEY = {{"huey_class": "huey.SqliteHuey", "filename": {file!r}, "utc": {utc}}}
"""
FILL_HUEY = """
from huey.contrib.djhuey import HUEY
HUEY.immediate = False

send.schedule(("in huey's schedule",), eta=LATER, expires=60)
HUEY.execute(HUEY.dequeue())  # as the consumer does, which puts it into the schedule
send("first")
send("second", copies=2)
index("keyed")
send.schedule(("delayed",), eta=LATER)
send("expiring", expires=LATER)
send("expired", expires=datetime.datetime(2020, 1, 1))
send("revoked").revoke()
HUEY.revoke_by_id(send.schedule(("revoked for now",), eta=LATER).id, LATER - timedelta(days=1))
send({7})
removed()
HUEY.enqueue(send.s("pipeline").then(send))
HUEY.storage.enqueue(b"garbage")
for twin in [send.s("first twin"), send.s("second twin")]:
    twin.id = "order-7"
    HUEY.enqueue(twin)
"""


@pytest.mark.parametrize("utc", [True, pytest.param(False, marks=pytest.mark.extra)])
def test_hueys_tasks_move_once_with_their_times(tmp_path, utc):
    require_module("huey")
    settings = HUEY_SETTINGS.format(file=str(tmp_path / "huey.sqlite3"), utc=utc)
    project = create_old_project(tmp_path, settings, "from huey.contrib.djhuey import task", "@task()")
    project.run_script(SCRIPT_HEAD + FILL_HUEY)
    upgrade(project, "move_from_huey", "move_huey_tasks")

    left_behind = move_with_kills(project)

    assert_left_behind(
        left_behind,
        r"shop\.tasks\.send .*InvalidArguments",
        r"shop\.tasks\.removed .*ImportError",
        r"shop\.tasks\.send .*other tasks follow it",
        "unreadable task b'garbage'",
        "order-7.*another task has the same id",
        "order-7.*another task has the same id",
    )
    assert moved_arguments() == [
        "delayed",
        "expired",
        "expiring",
        "first",
        "in huey's schedule",
        "keyed",
        "revoked for now",
        "second",
    ]
    assert job_with("expiring").expires_at == LATER
    assert job_with("in huey's schedule").expires_at == LATER + timedelta(seconds=60)
    assert_common_jobs_were_moved(project)
    assert job_with("expired").state == JobState.CANCELLED


RQ_SETTINGS = """
INSTALLED_APPS += ["django_rq"]
RQ_QUEUES = {{name: {{"HOST": "127.0.0.1", "PORT": {port}, "DB": 0}} for name in ["default", "high"]}}
"""
FILL_RQ = """
import django_rq
from rq import Callback, Repeat, SimpleWorker

queue = django_rq.get_queue()
send.delay("finished")
SimpleWorker([queue], connection=queue.connection).work(burst=True)
queue.enqueue(send, "first", job_id="order-7")
send.delay("second", copies=2)
index.delay("keyed")
queue.enqueue_at(LATER, send, "delayed")
django_rq.get_queue("high").enqueue(send, "other queue")
send.delay("cancelled").cancel()
send.delay("running").set_status("started")
send.delay({7})
removed.delay()
queue.enqueue(done)
queue.enqueue(Shelf().count)
queue.enqueue(send, "child", depends_on=send.delay("parent"))
queue.enqueue(send, "callback", on_success=Callback(done))
queue.enqueue(send, "repeat", repeat=Repeat(times=3, interval=60))
"""
REUSE_RQ_ID = """
import django_rq
django_rq.get_queue().enqueue("shop.tasks.send", "same id", job_id="order-7")
"""


@pytest.fixture
def redis_port(tmp_path):
    require_program("redis-server")
    port = free_port()
    # Redis logs to its standard output, unless it is told otherwise.
    options = f"--bind 127.0.0.1 --port {port} --logfile /dev/stderr --save".split()
    server = Process(["redis-server", *options, "", "--dir", str(tmp_path)], dict(os.environ))
    try:
        server.wait_for("Ready to accept connections")
        yield port
    finally:
        server.end()


@pytest.mark.extra
def test_rqs_jobs_move_once_with_their_times(tmp_path, redis_port):
    require_module("django_rq")
    project = create_old_project(
        tmp_path, RQ_SETTINGS.format(port=redis_port), "import django_rq", "@django_rq.job"
    )
    project.run_script(SCRIPT_HEAD + FILL_RQ)
    upgrade(project, "move_from_rq", "move_rq_jobs")

    left_behind = move_with_kills(project)

    assert_left_behind(
        left_behind,
        "'running'.*its status is started",
        r"send\(\{7\}\).*InvalidArguments",
        r"removed\(\).*ImportError",
        r"done\(\).*has no @job",
        r"count\(\).*it is a method",
        "'parent'.*other jobs depend on it",
        "'child'.*its status is deferred",
        "'callback'.*it has a callback",
        "'repeat'.*it repeats",
    )
    assert moved_arguments() == ["delayed", "first", "keyed", "other queue", "second"]
    assert_common_jobs_were_moved(project)

    project.run_script(REUSE_RQ_ID)
    project.manage("move_old_jobs")
    assert "same id" in moved_arguments()


Q2_SETTINGS = """
INSTALLED_APPS += ["django_q"]
Q_CLUSTER = {"orm": "default", "timeout": 60, "retry": 120}
"""
FILL_Q2 = """
from django_q.models import OrmQ
from django_q.tasks import async_chain, async_iter, async_task

async_task("shop.tasks.send", "first")
async_task(send, "second", copies=2, group="mail")
async_task(index, "keyed")
async_task(send, "delayed")
OrmQ.objects.filter(pk=OrmQ.objects.latest("pk").pk).update(lock=LATER)
async_task(send, {7})
async_task("shop.tasks.removed")
async_task(removed)
async_task(send, "hook", hook="shop.tasks.done")
async_chain([("shop.tasks.send", ("parent",)), ("shop.tasks.send", ("child",))])
async_iter("shop.tasks.send", ["iter"])
"""


@pytest.fixture
def q2_project(tmp_path):
    require_module("django_q")
    project = create_old_project(tmp_path, Q2_SETTINGS)
    project.manage("migrate", "django_q")
    return project


@pytest.mark.fresh_database  # because the project adds tables
def test_django_q2s_tasks_move_once_with_their_times(q2_project):
    q2_project.run_script(SCRIPT_HEAD + FILL_Q2)
    upgrade(q2_project, "move_from_q2", "move_q2_tasks")

    left_behind = move_with_kills(q2_project)

    assert_left_behind(
        left_behind,
        r"shop\.tasks\.send .*row 5.*InvalidArguments",
        r"shop\.tasks\.removed .*ImportError",
        r"row 7.*AttributeError.*removed",
        "row 8.*it has a hook",
        "row 9.*part of a chain",
        "row 10.*async_iter",
    )
    assert moved_arguments() == ["delayed", "first", "keyed", "second"]
    assert_common_jobs_were_moved(q2_project)


FILL_Q2_SCHEDULES = """
from django.utils import timezone
from django_q.models import Schedule

def add(name, kind, func="shop.tasks.send", next_run=LATER, **fields):
    fields = {"args": repr(name), **fields}
    row = Schedule.objects.create(name=name, schedule_type=kind, func=func, **fields)
    Schedule.objects.filter(pk=row.pk).update(next_run=next_run)  # save() computes a cron schedule's own

add("first", "O", next_run=timezone.now() - timedelta(hours=2))
add("second", "D", next_run=timezone.now() - timedelta(hours=1), kwargs="{'copies': 2}")
add("keyed", "O", "shop.tasks.index", next_run=timezone.now())
add("delayed", "O", repeats=1)
add("minutes", "I", minutes=5)
add("hourly", "H")
add("daily", "D", next_run=LATER.replace(month=3, day=27))
add("weekly", "W", next_run=LATER.replace(microsecond=500))
add("monthly", "M")
add("month's end", "M", next_run=LATER.replace(day=31))
add("cron", "C", cron="30 10 * * *")
add("twin", "H")
add("twin", "H")
add("stopped", "H", repeats=0)
add("declared", "H", "shop.tasks.index", args=None)
add("counted", "H", repeats=3)
add("hook", "H", hook="shop.tasks.done")
add("keywords", "H", kwargs="copies=2")
add("yearly", "Y")
add("removed", "H", "shop.tasks.removed")
add("customer", "H", "shop.tasks.index")
"""
PRINT_ACTIVE_Q2_SCHEDULES = """
from django_q.models import Schedule
print(*Schedule.objects.exclude(repeats=0).order_by("pk").values_list("name", flat=True))
"""
PRINT_OCCURRENCES = """
import json
from datetime import UTC, datetime
from django.db import transaction
from django_backwave.models import Job
from django_backwave.testing import run_schedules, virtual_clock

found = {{}}
for name, (first, second) in {expected!r}.items():
    with transaction.atomic(), virtual_clock(datetime.fromtimestamp(first - 3600, UTC)):
        made = run_schedules(name, until=datetime.fromtimestamp(second + 1, UTC), run=True)
        found[name] = [Job.objects.get(pk=each.id).due_at.timestamp() for each in made]
        transaction.set_rollback(True)
print(json.dumps(found))
"""


def in_berlin(month, day, hour, minute, second=0):
    return datetime(2100, month, day, hour, minute, second, tzinfo=BERLIN)


FIRST_TWO_OCCURRENCES = {
    "minutes": [LATER, LATER + timedelta(minutes=5)],
    "hourly": [LATER, LATER + timedelta(hours=1)],
    "daily": [in_berlin(3, 27, 10, 30, 20), in_berlin(3, 28, 10, 30, 20)],  # the clocks change in between
    "weekly": [LATER, LATER + timedelta(weeks=1)],
    "monthly": [in_berlin(1, 15, 10, 30), in_berlin(2, 15, 10, 30)],
    "month's end": [in_berlin(1, 31, 10, 30), in_berlin(2, 28, 10, 30)],
    "cron": [in_berlin(1, 15, 10, 30), in_berlin(1, 16, 10, 30)],
    "q2-12": [LATER, LATER + timedelta(hours=1)],
    "q2-13": [LATER, LATER + timedelta(hours=1)],
}


@pytest.mark.fresh_database  # because the project adds tables
def test_django_q2s_schedules_move_once_with_their_times(q2_project):
    q2_project.run_script(SCRIPT_HEAD + FILL_Q2_SCHEDULES)
    upgrade(q2_project, "move_q2_schedules", "move_q2_schedules")
    recipe = find_code_block(PAGE, "DECLARED_IN_CODE = []")
    q2_project.write(move_q2_schedules=recipe.replace("CODE = []", 'CODE = ["shop.tasks.index"]'))

    left_behind = move_with_kills(q2_project)

    assert_left_behind(
        left_behind,
        "schedule 16.*it counts its runs",
        "schedule 17.*it has a hook",
        "schedule 18.*aren't literals",
        "schedule 19.*its type is Yearly",
        "schedule 20.*ImportError",
        "schedule 21.*declared in code",
    )
    still_active = q2_project.run_script(PRINT_ACTIVE_Q2_SCHEDULES).split()
    assert still_active == ["counted", "hook", "keywords", "yearly", "removed", "customer"]
    assert_common_jobs_were_moved(q2_project)
    assert moved_arguments() == ["delayed", "first", "keyed", "second"]
    expected = {name: [at.timestamp() for at in times] for name, times in FIRST_TWO_OCCURRENCES.items()}
    printed = q2_project.run_script(PRINT_OCCURRENCES.format(expected=expected))
    assert json.loads(printed.splitlines()[-1]) == expected
