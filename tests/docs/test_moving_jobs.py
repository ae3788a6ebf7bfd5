"""The recipes move waiting jobs out of the real huey, django-rq, Django-Q2 and procrastinate."""

import json
import re
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from django_backwave import JobState
from django_backwave.models import Job, Schedule
from tests.docs.code_blocks import find_code_block
from tests.docs.moving import PAGE, add_recipes, lines_left_behind
from tests.docs.project import Project
from tests.support.optional_programs import require_module
from tests.support.ports import free_port

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]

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

{decorator}
def paused(): ...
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

@job
def paused(): ...
"""
KILLED_COMMAND = """
import os
from django.core.management import call_command
from django.db import transaction
from django.tasks.signals import task_enqueued

def kill_at_second_job(task_result, **_):
    if "second" in [*task_result.args, *task_result.kwargs.values()]:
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
    add_recipes(project, module, function)


def move_with_kills(project):
    """Kill the command twice, let it finish, and repeat it. Return its lines about what it left behind."""
    for kill, jobs_afterwards in zip(KILLS, [1, 2], strict=True):
        project.run_script(KILLED_COMMAND.format(kill=kill))
        assert Job.objects.count() == jobs_afterwards
    first, second = (project.run_command("move_old_jobs", status=1).stdout for _ in range(2))
    assert lines_left_behind(first) == lines_left_behind(second)
    assert set(re.findall(r"(\d+) moved", second)) == {"0"}
    return lines_left_behind(first)


def tags_of(value):
    return dict(job_with(value).tags.values_list("key", "value"))


def assert_left_behind(lines, *patterns):
    unmatched = list(lines)
    for pattern in patterns:
        matches = [line for line in unmatched if re.search(pattern, line)]
        assert matches, f"{pattern} is not in {unmatched}"
        unmatched.remove(matches[0])
    assert unmatched == []


def moved_arguments():
    return sorted(map(value_of, Job.objects.all()))


def value_of(job):
    args, kwargs = job.payload["args"], job.payload["kwargs"]
    if isinstance(kwargs, list):  # a marker comes first if a value has a type that JSON lacks
        _, kwargs = kwargs
    return args[0] if args else kwargs["value"]


def job_with(value):
    [job] = (job for job in Job.objects.all() if value_of(job) == value)
    return job


def assert_common_jobs_were_moved(project):
    assert job_with("delayed").due_at == LATER
    project.run_script("from shop.tasks import index; assert not index.enqueue('keyed').created")
    assert job_with("first").due_at < job_with("second").due_at
    printed = project.manage("backwave_worker", "--drain", "--concurrency", "1")
    assert {"first 1", "second 2"} <= set(printed.splitlines())
    return printed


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
print(send.schedule(("delayed",), eta=LATER).id)
send("expiring", expires=LATER)
send("expired", expires=datetime.datetime(2020, 1, 1))
send("revoked").revoke()
HUEY.revoke_by_id(send.schedule(("revoked for now",), eta=LATER).id, LATER - timedelta(days=1))
send({7})
removed()
paused()
paused.revoke()
HUEY.enqueue(send.s("pipeline").then(send))
HUEY.storage.enqueue(b"garbage")
for twin in [send.s("first twin"), send.s("second twin")]:
    twin.id = "order-7"
    HUEY.enqueue(twin)
"""


@pytest.mark.parametrize("utc", [True, False])
def test_hueys_tasks_move_once_with_their_times(tmp_path, utc):
    require_module("huey")
    settings = HUEY_SETTINGS.format(file=str(tmp_path / "huey.sqlite3"), utc=utc)
    project = create_old_project(tmp_path, settings, "from huey.contrib.djhuey import task", "@task()")
    old_id = project.run_script(SCRIPT_HEAD + FILL_HUEY).strip()
    upgrade(project, "move_from_huey", "move_huey_tasks")

    left_behind = move_with_kills(project)

    assert_left_behind(
        left_behind,
        r"shop\.tasks\.send .*InvalidArguments",
        r"shop\.tasks\.removed .*ImportError",
        r"shop\.tasks\.send .*other tasks follow it",
        r"shop\.tasks\.paused .*its function is revoked",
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
    project.run_script(f"from shop.reminders import *; cancel_old_reminder({old_id!r})")
    assert job_with("delayed").state == JobState.CANCELLED
    assert job_with("revoked for now").state == JobState.READY


HUEY_WITH_ACKS = """
INSTALLED_APPS += ["huey.contrib.djhuey"]
HUEY = {{"huey_class": "huey.{huey_class}", "connection": {{"port": {port}}}, "acks": True}}
"""
RESERVE_HUEY_TASKS = """
from huey.contrib.djhuey import HUEY

for value in ["lease has run out", "lease goes on", "waiting"]:
    send(value)
HUEY.touch(HUEY.dequeue(), 0.001)
HUEY.dequeue()
"""


@pytest.mark.parametrize("huey_class", ["RedisHuey", "PriorityRedisHuey"])
def test_hueys_running_tasks_are_named_until_they_are_requeued(tmp_path, redis_port, huey_class):
    require_module("huey")
    settings = HUEY_WITH_ACKS.format(huey_class=huey_class, port=redis_port)
    project = create_old_project(tmp_path, settings, "from huey.contrib.djhuey import task", "@task()")
    project.run_script(SCRIPT_HEAD + RESERVE_HUEY_TASKS)
    upgrade(project, "move_from_huey", "move_huey_tasks")

    output = project.run_command("move_old_jobs", status=1).stdout

    assert_left_behind(lines_left_behind(output), *[r"shop\.tasks\.send .*it was running"] * 2)
    assert moved_arguments() == ["waiting"]

    project.run_script("from huey.contrib.djhuey import HUEY; HUEY.storage.dlq_requeue()")
    project.manage("move_old_jobs", status=1)
    assert moved_arguments() == ["lease has run out", "waiting"]


RQ_SETTINGS = """
INSTALLED_APPS += ["django_rq"]
RQ_QUEUES = {{name: {{"HOST": "127.0.0.1", "PORT": {port}, "DB": 0}} for name in ["default", "high"]}}
"""
FILL_RQ = """
import django_rq
from rq import Callback, Queue, Repeat, SimpleWorker
from rq.group import Group
from rq.webhook import Webhook

queue = django_rq.get_queue()
send.delay("finished")
scheduler = django_rq.get_scheduler()
scheduler.enqueue_job(scheduler.schedule(LATER, send, args=["interval"], interval=60))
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
queue.enqueue(send, "webhook", webhooks=[Webhook("http://localhost/done", "finished")])
queue.enqueue(send, "meta", meta={"tenant": "acme"})
queue.remove(send.delay("taken out"))
Queue("unknown", connection=queue.connection).enqueue(send, "stray")
queue.enqueue_at(LATER, send, "expiring", ttl=3600, job_id="x" * 101)
Group.create(queue.connection, "import").enqueue_many(queue, [queue.prepare_data(send, ["grouped"])])
index.delay("keyed")
scheduler.cron("0 3 * * *", send, args=["cron"])
scheduler.enqueue_at(LATER, send, "rq-scheduler's")
scheduler.cancel(scheduler.enqueue_at(LATER, send, "cancelled in rq-scheduler"))
"""
REUSE_RQ_ID = """
import django_rq
django_rq.get_queue().enqueue("shop.tasks.send", "same id", job_id="order-7")
"""


@pytest.mark.parametrize("prefix", ["rq", "{shop}"])
def test_rqs_jobs_move_once_with_their_times(tmp_path, redis_port, monkeypatch, prefix):
    require_module("django_rq")
    require_module("rq_scheduler")
    monkeypatch.setenv("RQ_KEY_PREFIX", prefix)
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
        "'interval'.*it repeats",
        "'cron'.*it repeats",
        "'webhook'.*it has a webhook",
        "'meta'.*it has meta",
        "'taken out'.*taken out of its queue",
        "'stray'.*its queue unknown is not in RQ_QUEUES",
    )
    assert moved_arguments() == [
        "delayed",
        "expiring",
        "first",
        "grouped",
        "keyed",
        "other queue",
        "rq-scheduler's",
        "second",
    ]
    assert job_with("rq-scheduler's").due_at == LATER
    assert job_with("expiring").expires_at == LATER + timedelta(hours=1)
    assert tags_of("first") == {"old-id": "order-7"}
    assert tags_of("grouped")["old-group"] == "import"
    project.run_script("from shop.reminders import *; cancel_old_reminder('x' * 101)")
    assert job_with("expiring").state == JobState.CANCELLED
    assert_common_jobs_were_moved(project)

    project.run_script(REUSE_RQ_ID)
    project.manage("move_old_jobs", status=1)
    assert "same id" in moved_arguments()


KILL_WHILE_DELETING = """
import os
from django.core.management import call_command
from rq.job import Job

remove = Job._remove_from_registries
Job._remove_from_registries = lambda *args, **kwargs: (remove(*args, **kwargs), os._exit(0))
call_command("move_old_jobs")
os._exit(1)
"""


def test_a_kill_during_rqs_delete_leaves_nothing_behind(tmp_path, redis_port):
    require_module("django_rq")
    project = create_old_project(
        tmp_path, RQ_SETTINGS.format(port=redis_port), "import django_rq", "@django_rq.job"
    )
    project.run_script(SCRIPT_HEAD + "send.delay('first'); index.delay('keyed'); index.delay('keyed')")
    upgrade(project, "move_from_rq", "move_rq_jobs")
    project.run_script(KILL_WHILE_DELETING)

    output = project.manage("move_old_jobs")

    assert "default: 3 moved, 0 left behind" in output
    assert re.search(r"Merged: shop\.tasks\.index", output)
    assert moved_arguments() == ["first", "keyed"]


def test_the_remains_of_a_deleted_rq_job_stop_no_other_job(tmp_path, redis_port):
    require_module("django_rq")
    project = create_old_project(
        tmp_path, RQ_SETTINGS.format(port=redis_port), "import django_rq", "@django_rq.job"
    )
    project.run_script(
        SCRIPT_HEAD + "send.delay('first'); job = send.delay(0); job.delete(); job.save_meta()"
    )
    upgrade(project, "move_from_rq", "move_rq_jobs")

    project.manage("move_old_jobs")

    assert moved_arguments() == ["first"]


def test_a_redis_that_does_not_answer_stops_no_other_queue(tmp_path, redis_port):
    require_module("django_rq")
    settings = RQ_SETTINGS.format(port=redis_port) + f"RQ_QUEUES['default']['PORT'] = {free_port()}"
    project = create_old_project(tmp_path, settings)
    project.run_script("import django_rq; django_rq.get_queue('high').enqueue('shop.tasks.send', 'first')")
    upgrade(project, "move_from_rq", "move_rq_jobs")

    output = project.run_command("move_old_jobs", status=1).stdout

    assert_left_behind(lines_left_behind(output), "the rest of rq's queue default: ConnectionError")
    assert moved_arguments() == ["first"]


Q2_SETTINGS = """
INSTALLED_APPS += ["django_q"]
Q_CLUSTER = {"orm": "default", "timeout": 60, "retry": 120}
"""
FILL_Q2 = """
from django_q.models import OrmQ
from django_q.tasks import async_chain, async_iter, async_task

async_task("shop.tasks.send", "first")
async_task(send, "second", copies=2, group="mail", timeout=30)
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


Q2_ROUTER_TO_ANOTHER_DATABASE = """
class Router:
    def db_for_write(self, model, **hints):
        return "default" if model._meta.app_label == "django_backwave" else "shop"

DATABASES["shop"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
DATABASE_ROUTERS = [Router()]
"""


@pytest.mark.fresh_database
def test_django_q2s_tasks_are_deleted_in_the_brokers_database_whatever_the_router_says(q2_project):
    q2_project.write(settings=Q2_SETTINGS + Q2_ROUTER_TO_ANOTHER_DATABASE)
    q2_project.run_script('from django_q.tasks import async_task\nasync_task("shop.tasks.send", "first")')
    upgrade(q2_project, "move_from_q2", "move_q2_tasks")

    assert "1 moved, 0 left behind" in q2_project.manage("move_old_jobs")
    assert "0 moved, 0 left behind" in q2_project.manage("move_old_jobs")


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
    assert job_with("second").timeout_seconds == 30
    assert tags_of("second").keys() == {"old-id", "old-group"}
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
add("declared", "H", "shop.tasks.index")
add("counted", "H", repeats=3)
add("hook", "H", hook="shop.tasks.done")
add("keywords", "H", kwargs="copies=2")
add("yearly", "Y")
add("removed", "H", "shop.tasks.removed")
add("customer", "H", "shop.tasks.index")
add("timeout", "H", kwargs="{'timeout': 30}")
add("30th", "M", next_run=LATER.replace(day=30))
add("days", "C", cron="0 3 */2 * 1")
add("weekdays", "C", cron="0 3 * * 1/2")
add("postponed", "C", cron="0 3 * * mon-fri")
"""
DECLARATION = """
from django_backwave import schedule
schedule(index, "@hourly", args=["declared"])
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
    q2_project.write(tasks=NEW_TASKS + DECLARATION)

    left_behind = move_with_kills(q2_project)

    assert_left_behind(
        left_behind,
        "schedule 16.*it counts its runs",
        "schedule 17.*it has a hook",
        "schedule 18.*aren't literals",
        "schedule 19.*its type is Yearly",
        "schedule 20.*ImportError",
        "schedule 21.*declared in code",
        "schedule 22.*other options",
        "schedule 23.*not every month has its day",
        "schedule 24.*means other times",
        "schedule 25.*means other times",
    )
    still_active = q2_project.run_script(PRINT_ACTIVE_Q2_SCHEDULES).split()
    assert (
        " ".join(still_active) == "counted hook keywords yearly removed customer timeout 30th days weekdays"
    )
    assert not Schedule.objects.filter(id="stored:declared").exists()
    assert tags_of("delayed") == {"old-id": "4", "old-name": "delayed"}
    assert job_with("postponed").due_at == LATER
    q2_project.write(tasks=NEW_TASKS)  # or the worker could meet the full hour
    assert_common_jobs_were_moved(q2_project)
    assert moved_arguments() == ["delayed", "first", "keyed", "postponed", "second"]
    expected = {name: [at.timestamp() for at in times] for name, times in FIRST_TWO_OCCURRENCES.items()}
    printed = q2_project.run_script(PRINT_OCCURRENCES.format(expected=expected))
    assert json.loads(printed.splitlines()[-1]) == expected


KILL_BEFORE_SWITCHING_OFF = """
import os
from django.core.management import call_command
from django.db import connection

def kill(execute, sql, *rest):
    return os._exit(0) if sql.startswith("UPDATE") and "django_q_schedule" in sql else execute(sql, *rest)

with connection.execute_wrapper(kill):
    call_command("move_old_jobs")
os._exit(1)
"""
MOVE_AFTER_THE_NEXT_RUN = """
import time_machine
from django.core.management import call_command

with time_machine.travel(LATER + timedelta(minutes=5)), virtual_clock(LATER + timedelta(minutes=5)):
    call_command("move_old_jobs")
    run_schedules("daily", until=timedelta(hours=1), run=True)
"""


@pytest.mark.fresh_database  # because the project adds tables
def test_a_schedule_that_comes_due_between_a_kill_and_the_next_move_runs_once(q2_project):
    require_module("time_machine")
    q2_project.run_script(SCRIPT_HEAD + FILL_Q2_SCHEDULES.split('add("first"')[0] + 'add("daily", "D")')
    upgrade(q2_project, "move_q2_schedules", "move_q2_schedules")
    q2_project.run_script(KILL_BEFORE_SWITCHING_OFF)

    q2_project.run_script(f"{SCRIPT_HEAD}from django_backwave.testing import *{MOVE_AFTER_THE_NEXT_RUN}")

    assert moved_arguments() == ["daily"]
    assert q2_project.run_script(PRINT_ACTIVE_Q2_SCHEDULES).split() == []


FILL_PROCRASTINATE = """
from django.db import connection
from procrastinate.contrib.django import app

send.defer(value="first")
send.defer(value="second", copies=2)
index.defer(value="keyed")
send.configure(schedule_at=LATER).defer(value="delayed")
send.configure(lock="account:7", queueing_lock="sync", priority=-2).defer(value="locked last")
send.configure(lock="account:7", priority=-1).defer(value="locked first")
app.job_manager.cancel_job_by_id(send.defer(value="cancelled"))
app.task(name="old name")(done).defer(value="renamed")
app.task(name="shop.tasks.tick")(done).defer(value="periodic", timestamp=1_800_000_000)
removed.configure(lock="account:8").defer()
send.configure(lock="account:8").defer(value="behind a removed task")
send.configure(lock="account:9").defer(value="behind a running task")
running = send.configure(lock="account:9").defer(value="running")
connection.cursor().execute("UPDATE procrastinate_jobs SET status = 'doing' WHERE id = %s", [running])
"""
PERIODIC_TASK = """
from django_backwave import schedule

@job
def tick(value, timestamp):
    print(value, timestamp.isoformat())

schedule(tick, "0 3 29 2 *", tz="UTC", kwargs={"value": "new"}, occurrence="timestamp as datetime")
"""


def create_procrastinate_project(folder, settings=""):
    require_module("procrastinate")
    settings += 'INSTALLED_APPS += ["procrastinate.contrib.django"]'
    return create_old_project(folder, settings, "from procrastinate.contrib.django import app", "@app.task")


@pytest.mark.only_on("postgres")
@pytest.mark.fresh_database  # because the project adds tables
def test_procrastinates_jobs_move_once_with_their_locks(tmp_path):
    project = create_procrastinate_project(tmp_path)
    project.manage("migrate", "procrastinate")
    project.run_script(SCRIPT_HEAD + FILL_PROCRASTINATE)
    upgrade(project, "move_from_procrastinate", "move_procrastinate_jobs")
    recipe = find_code_block(PAGE, "PATHS = {}").replace("= {}", '= {"old name": "shop.tasks.send"}')
    project.write(move_from_procrastinate=recipe, tasks=NEW_TASKS + PERIODIC_TASK)

    left_behind = move_with_kills(project)

    assert_left_behind(
        left_behind,
        "job 13.*it was running",
        "job 10.*ImportError",
        "job 11.*in its lock stays behind",
        "job 12.*in its lock stays behind",
    )
    assert moved_arguments() == [
        "delayed",
        "first",
        "keyed",
        "locked first",
        "locked last",
        "periodic",
        "renamed",
        "second",
    ]
    assert tags_of("delayed") == {"old-id": "4"}
    assert job_with("locked first").state == JobState.READY
    assert job_with("locked last").state == JobState.WAITING
    assert job_with("locked last").key == "sync"
    assert "periodic 2027-01-15T08:00:00+00:00" in assert_common_jobs_were_moved(project)


FILL_PROCRASTINATE_MUTEXES = """
send.configure(lock="account:7", lock_mode="mutex", schedule_at=LATER).defer(value="delayed")
send.configure(lock="account:7", lock_mode="mutex").defer(value="due")
send.configure(lock="account:8").defer(value="ordered in a mixed lock")
send.configure(lock="account:8", lock_mode="mutex").defer(value="mutex in a mixed lock")
send.configure(lock_mode="mutex").defer(value="no lock")
"""


@pytest.mark.only_on("postgres")
@pytest.mark.fresh_database
def test_procrastinates_mutex_jobs_stay_until_their_task_is_listed_and_then_get_no_order(tmp_path):
    project = create_procrastinate_project(tmp_path)
    project.manage("migrate", "procrastinate")
    project.run_script(SCRIPT_HEAD + FILL_PROCRASTINATE_MUTEXES)
    upgrade(project, "move_from_procrastinate", "move_procrastinate_jobs")
    mixed = ["job 3.*both modes", "job 4.*both modes"]

    left_behind = lines_left_behind(project.run_command("move_old_jobs", status=1).stdout)

    assert_left_behind(left_behind, "job 1.*LIMITED", "job 2.*stays behind", *mixed)
    assert moved_arguments() == ["no lock"]

    recipe = find_code_block(PAGE, "LIMITED = []").replace("LIMITED = []", 'LIMITED = ["shop.tasks.send"]')
    project.write(move_from_procrastinate=recipe)

    assert_left_behind(lines_left_behind(project.run_command("move_old_jobs", status=1).stdout), *mixed)
    assert job_with("delayed").due_at == LATER
    assert job_with("due").state == JobState.READY


PROCRASTINATE_IN_ITS_OWN_DATABASE = """
DATABASES = {"queue": DATABASES["default"]}
DATABASES["default"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
PROCRASTINATE_DATABASE_ALIAS = "queue"
BACKWAVE = {"DATABASE": "queue"}
"""


@pytest.mark.only_on("postgres")
@pytest.mark.fresh_database
def test_procrastinates_jobs_move_from_its_database_alias(tmp_path):
    project = create_procrastinate_project(tmp_path, PROCRASTINATE_IN_ITS_OWN_DATABASE)
    project.manage("migrate", "procrastinate", "--database", "queue")
    project.run_script(SCRIPT_HEAD + 'send.defer(value="first")')
    upgrade(project, "move_from_procrastinate", "move_procrastinate_jobs")

    assert "1 moved, 0 left behind" in project.manage("move_old_jobs")
    assert "0 moved, 0 left behind" in project.manage("move_old_jobs")
    assert moved_arguments() == ["first"]
