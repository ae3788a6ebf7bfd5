"""Tests that need an environment of their own.

`nox -s prerelease` tries the newest pre-releases of Django and Celery, whose private parts the package uses.
`nox -s third_parties` runs packages that build on Django's tasks.
More arguments are for the tests: `nox -s prerelease -- tests/contract -x`.
"""

from __future__ import annotations

import os

import nox

nox.options.default_venv_backend = "uv|virtualenv"

#: The quick tests of what a new Django or Celery could break.
INTERFACES = [
    "tests/contract/django_tasks",
    "tests/contract/test_private_names.py",
    "tests/checks",
    "tests/client",
    "tests/contrib/celery",
    "tests/operations",
    "tests/store/migrate",
    "tests/testing",
]

#: The slow tests of `migrate`, because the package reads that command's variables and patches its migrations.
MIGRATE = ["-m", "slow", "tests/store/migrate"]

#: What `tests/contract/django_tasks/test_third_parties.py` imitates.
THIRD_PARTIES = [
    "django-crontask",
    "django-debug-toolbar",
    "django-maintenance-tasks",
    "django-scheduled-tasks",
    "django-taskly",
    "django-tasks-monitor",
]


@nox.session
def prerelease(session: nox.Session) -> None:
    """Test the contract, API, `migrate` and Celery on the newest pre-releases, or on DJANGO and CELERY."""
    session.install(".[test]")
    wanted = os.environ.get("DJANGO", "Django"), os.environ.get("CELERY", "celery")
    session.install("--pre", "--upgrade", *wanted, "kombu", "billiard")
    session.run("python", "-m", "django", "--version")
    session.run("python", "-m", "celery", "--version")
    for database in ("sqlite", "postgres"):
        for selection in [session.posargs] if session.posargs else [INTERFACES, MIGRATE]:
            options = ("-q", "-n", "auto", "--dist", "loadgroup", "--repeats", "all")
            session.run("pytest", *options, *selection, env={"BACKWAVE_TEST_DATABASE": database})


@nox.session
def third_parties(session: nox.Session) -> None:
    """Run packages that build on Django's tasks with our backend: schedule, enqueue, work, monitor."""
    session.install("-e", ".[test]", *THIRD_PARTIES)
    session.run("python", "-m", "tests.contract.third_parties", *session.posargs)
