"""The tests on every Django and every Python that we support: `make test-matrix`, or `nox`.

A session is one pair of them, on SQLite and on PostgreSQL: `nox -s "tests-3.15(django='5.2')"`.
Older versions of Celery have a session each: `nox -s celery`.
`nox -s prerelease` tries the newest pre-releases of Django and Celery, whose private parts the package uses.
More arguments are for pytest: `nox -- tests/contract -x`.
"""

from __future__ import annotations

import os

import nox

nox.options.default_venv_backend = "uv|virtualenv"
nox.options.sessions = ["tests", "celery"]

PYTHONS = ["3.15"]
DJANGOS = ["5.2", "6.0", "6.1"]

#: The oldest that we support, and the last of each later series. The newest is in every other session.
CELERIES = ["5.3.6", "5.4.0", "5.5.3", "5.6.3"]

#: What a version of Django or Python could break: whatever touches their interfaces. Not among it are the
#: tests of docs and tools, which `.ci/run` runs. Of the slow tests, only those in `MIGRATE` run.
PARTS = [
    "admin",
    "amqp",
    "checks",
    "client",
    "contract/django_tasks",
    "contract/test_private_names.py",
    "contrib",
    "core",
    "features",
    "integration/shards",
    "kept",
    "management",
    "monitoring",
    "operations",
    "performance/store",
    "store",
    "testing",
    "views",
    "worker",
]

#: On PostgreSQL only what has statements of its own: the rest takes the same way through the ORM.
ON_POSTGRES = [
    "checks",
    "client",
    "contrib/celery/test_sending.py",
    "contrib/celery/test_start_marks.py",
    "contrib/test_traces.py",
    "features/runners",
    "features/steps/test_store.py",
    "kept",
    "monitoring",
    "operations",
    "performance/store",
    "store",
    "views",
    "worker",
]

QUICK = ["-n", "auto", "--dist", "loadfile", "-m", "not slow"]

#: The slow tests of `migrate`, because the package reads that command's variables and patches its migrations.
MIGRATE = ["-n", "auto", "--dist", "loadfile", "-m", "slow and not extra", "tests/store/migrate"]

#: What `tests/contract/django_tasks/test_third_parties.py` imitates.
THIRD_PARTIES = [
    "django-crontask",
    "django-debug-toolbar",
    "django-maintenance-tasks",
    "django-scheduled-tasks",
    "django-taskly",
    "django-tasks-monitor",
]


@nox.session(python=PYTHONS)
@nox.parametrize("django", DJANGOS)
def tests(session: nox.Session, django: str) -> None:
    """Run what is quick, and `migrate`, on SQLite and PostgreSQL. The oldest Django has the oldest Celery."""
    wanted = [".[test,django52]", f"celery=={CELERIES[0]}"] if django == "5.2" else [".[test]"]
    session.install(*wanted, f"Django~={django}.0")
    for database, parts in (("sqlite", PARTS), ("postgres", ON_POSTGRES)):
        chosen = session.posargs or [*QUICK, *(f"tests/{part}" for part in parts)]
        session.run("pytest", "-q", *chosen, env={"BACKWAVE_TEST_DATABASE": database})
        if not session.posargs:
            session.run("pytest", "-q", *MIGRATE, env={"BACKWAVE_TEST_DATABASE": database})


@nox.session
@nox.parametrize("version", CELERIES)
def celery(session: nox.Session, version: str) -> None:
    """Run the tests of Celery's tasks on SQLite, also with real workers, on one Celery and on Django 5.2."""
    session.install(".[test,django52]", f"celery=={version}", "Django~=5.2.0")
    chosen = session.posargs or [
        "-n",
        "auto",
        "--dist",
        "loadfile",
        "-m",
        "not extra",
        "tests/contrib/celery",
    ]
    session.run("pytest", "-q", *chosen, env={"BACKWAVE_TEST_DATABASE": "sqlite"})


@nox.session
def prerelease(session: nox.Session) -> None:
    """Test the contract, API, `migrate` and Celery on the newest pre-releases, or on DJANGO and CELERY."""
    session.install(".[test]")
    wanted = os.environ.get("DJANGO", "Django"), os.environ.get("CELERY", "celery")
    session.install("--pre", "--upgrade", *wanted, "kombu", "billiard")
    session.run("python", "-m", "django", "--version")
    session.run("python", "-m", "celery", "--version")
    chosen = session.posargs or [
        "-n",
        "auto",
        "-m",
        "not slow",
        "tests/contract/django_tasks",
        "tests/contract/test_private_names.py",
        "tests/checks",
        "tests/client",
        "tests/contrib/celery",
        "tests/operations",
        "tests/store/migrate",
        "tests/testing",
    ]
    for database in ("sqlite", "postgres"):
        session.run("pytest", "-q", *chosen, env={"BACKWAVE_TEST_DATABASE": database})
        if not session.posargs:
            session.run("pytest", "-q", *MIGRATE, env={"BACKWAVE_TEST_DATABASE": database})


@nox.session
def third_parties(session: nox.Session) -> None:
    """Run packages that build on Django's tasks with our backend: schedule, enqueue, work, monitor."""
    session.install("-e", ".[test]", *THIRD_PARTIES)
    session.run("python", "-m", "tests.contract.third_parties", *session.posargs)
