"""Code sees the same in a real worker as in a management command, but for `known_differences.py`."""

import json
import sys

import pytest
from django.db import connection

from tests.integration.job_environment.known_differences import is_known_difference
from tests.support.factories import ready_job
from tests.worker.project import FILES, Project, wait_for_exit_code

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
    pytest.mark.repeat_on("postgres"),
]

SETTINGS = """
import decimal, random

FORCE_SCRIPT_NAME = "/shop"
RANDOM_AT_IMPORT = random.getstate()
decimal.getcontext().rounding = decimal.ROUND_HALF_UP
"""

JOBS = """
import decimal, json
from contextvars import ContextVar
from pathlib import Path

from asgiref.sync import sync_to_async
from django.urls import set_script_prefix, set_urlconf
from django.utils import timezone, translation

from django_backwave import job
from tests.integration.job_environment import process_facts

region, client = ContextVar("shop_region"), ContextVar("shop_client")
region.set("eu")
client.set(["not", "thread-safe"])
set_urlconf("config.urls")
timezone.activate("Asia/Tokyo")
translation.activate("de")


def observe(name):
    Path(f"{name}.json").write_text(json.dumps(process_facts.collect()))


@job
def litter():
    decimal.getcontext().rounding = decimal.ROUND_DOWN
    region.set("us")
    set_script_prefix("/other/")
    timezone.activate("UTC")
    translation.activate("fr")


@job
def in_thread(name):
    observe(name)


@job
async def in_coroutine(name):
    await sync_to_async(observe)(name)


@job(atomic=True)
def in_transaction(name):
    observe(name)


@job(process=True)
def in_process(name):
    observe(name)
"""

COMMAND = """
import asyncio

from asgiref.sync import sync_to_async
from django.core.management import BaseCommand
from django.db import transaction

from shop.jobs import observe


class Command(BaseCommand):
    def handle(self, **options):
        observe("command")
        transaction.atomic(observe)("atomic command")
        asyncio.run(sync_to_async(observe)("async command"))
"""

#: For each kind of job, its handler.
HANDLERS = {
    "thread": "in_thread",
    "async": "in_coroutine",
    "atomic": "in_transaction",
    "process": "in_process",
    "fork": "in_process",
    "supervised": "in_thread",
}


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path)
    project.write("config/settings.py", FILES["config/settings.py"] + SETTINGS)
    project.write("shop/jobs.py", JOBS)
    project.write("shop/management/commands/observe.py", COMMAND)
    return project


def run(project, *arguments):
    with project.manage(*arguments) as process:
        assert wait_for_exit_code(process) == 0


def run_jobs_in_worker(project, kinds, *options):
    ready_job(now=None, name="shop.jobs.litter", priority=1)
    for kind in kinds:
        payload = json.dumps({"args": [kind], "kwargs": {}})
        ready_job(now=None, name=f"shop.jobs.{HANDLERS[kind]}", payload=payload, max_attempts=1)
    run(project, "backwave_worker", "--drain", "--concurrency", "1", *options)


def unexpected_environment_differences(project, kind):
    command, job = (
        json.loads((project.folder / f"{name}.json").read_text())
        for name in (f"{kind} command" if kind in ("atomic", "async") else "command", kind)
    )
    assert (command["context.rounded"], command["context.script_prefix"]) == ("2.67", "/shop/")
    assert len(command) > (100 if connection.vendor == "sqlite" else 1000)
    return [
        f"{kind}: {fact} = {job.get(fact)} (in a command: {command.get(fact)})"
        for fact in sorted(command | job)
        if command.get(fact) != job.get(fact) and not is_known_difference(kind, f"{fact} = {job.get(fact)}")
    ]


def test_a_job_differs_from_a_command_only_in_known_ways(project):
    run(project, "observe")
    run_jobs_in_worker(project, ["thread", "async", "atomic", "process"])
    run_jobs_in_worker(project, ["supervised"], "--processes", "1")
    project.write(
        "config/settings.py", FILES["config/settings.py"] + SETTINGS + 'BACKWAVE["RUNNER_START"] = "fork"'
    )
    run_jobs_in_worker(project, ["fork"])

    assert [line for kind in HANDLERS for line in unexpected_environment_differences(project, kind)] == []
