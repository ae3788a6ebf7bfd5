"""Compares the CPU time for a job with queries between this checkout and another copy of the package.

    python -m benchmarks.session_costs FOLDER '{"ENGINE": "django.db.backends.sqlite3", "NAME": "/tmp/a"}'

The folder holds the other ``django_backwave``, and the JSON is the ``DATABASES`` entry of an empty database.
The two take turns, so that a busy machine slows both alike.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from statistics import median

from benchmarks import cpu

KINDS = ("empty", "two_queries", "atomic", "asynchronous")

SETTINGS = """
import json, os
SECRET_KEY, USE_TZ, TIME_ZONE = "benchmark", True, "UTC"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "django_backwave"]
DATABASES = {"default": json.loads(os.environ["DATABASE"])}
TASKS = {"default": {"BACKEND": "django_backwave.backend.BackWaveBackend"}}
BACKWAVE = {"MODULES": ["handlers"]}
"""

HANDLERS = """
import time
from django.contrib.auth.models import Group
from django.dispatch import receiver
from django_backwave import job
from django_backwave.base.internal_signals import worker_event

@job
def empty():
    pass

@job
def two_queries():
    Group.objects.filter(pk=1).first()
    Group.objects.filter(pk=1).update(name="a")

@job(atomic=True)
def atomic():
    two_queries.func()

@job
async def asynchronous():
    await Group.objects.filter(pk=1).afirst()

@receiver(worker_event)
def print_cpu_time(event, **_):
    if event in ("ready", "stopped"):
        print("cpu", time.process_time(), flush=True)
"""

ENQUEUE = """
import handlers
from django.db import transaction
with transaction.atomic():
    for _ in range({jobs}):
        handlers.{kind}.enqueue()
"""


def main() -> None:
    """Measure each kind of job, and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("other", type=Path)
    parser.add_argument("database")
    parser.add_argument("--server-pid", type=int, help="also count the CPU time of this database server")
    parser.add_argument("--jobs", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    options = parser.parse_args()
    packages = {"other": options.other.resolve(), "this": Path(__file__).resolve().parent.parent}
    seconds = defaultdict[tuple[str, str], list[tuple[float, float]]](list)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "settings.py").write_text(SETTINGS)
        Path(folder, "handlers.py").write_text(HANDLERS)

        def manage(package: Path, *arguments: str) -> str:
            variables = {"PYTHONPATH": str(package), "DATABASE": options.database}
            command = [sys.executable, "-m", "django", *arguments, "--settings=settings", "--verbosity=0"]
            return subprocess.check_output(command, cwd=folder, env=os.environ | variables, text=True)

        manage(packages["this"], "migrate")
        for kind in options.kinds:
            for _ in range(options.rounds):
                for name, package in packages.items():
                    manage(package, "shell", "-c", ENQUEUE.format(jobs=options.jobs, kind=kind))
                    before = _read_cpu_seconds(options.server_pid)
                    _, ready, _, stopped = manage(package, "backwave_worker", "--drain").split()
                    server = _read_cpu_seconds(options.server_pid) - before
                    seconds[kind, name].append((float(stopped) - float(ready), server))
    for (kind, name), rounds in seconds.items():
        worker, server = (1000 * median(each) / options.jobs for each in zip(*rounds, strict=True))
        sys.stdout.write(f"{kind:14}{name:7}{worker:.2f} ms in the worker, {server:.2f} ms in the server\n")


def _read_cpu_seconds(pid: int | None) -> float:
    """Return the CPU time of a process and its children, including those that have ended."""
    return 0.0 if pid is None else cpu.process_tree_seconds(pid)


if __name__ == "__main__":
    main()
