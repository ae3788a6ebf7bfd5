"""A pytest plugin that provides the databases before pytest-django reads the settings.

Settings are read once and very early, so whatever they depend on must be in the environment by
then. The processes of pytest-xdist inherit that environment, and with it the one server and the one
folder of the run.
"""

from __future__ import annotations

import gc
import os
import shutil
import signal
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress

import pytest

from tests.support.databases import chosen_database
from tests.support.fresh_databases import use_fresh_database
from tests.support.postgres_server import PostgresServer


def pytest_addoption(parser: pytest.Parser) -> None:
    """Declare the options that `tests/conftest.py` implements."""
    parser.addoption(
        "--repeats",
        choices=("marked", "all", "none"),
        default="marked",
        help="which tests to repeat on a server; by default, those whose folder or marker asks for it",
    )
    parser.addoption(
        "--all-guarantees", action="store_true", help="fail unless a test of each guarantee passes"
    )


@pytest.fixture(autouse=True)
def fresh_database_if_marked(request: pytest.FixtureRequest) -> Iterator[None]:
    """Implement the marker `fresh_database`.

    A fixture of this plugin runs before pytest-django begins the test's transaction, unlike a conftest's.
    """
    marker = request.node.get_closest_marker("fresh_database")
    if marker is None or (marker.args and chosen_database() not in marker.args):
        yield
        return
    request.getfixturevalue("django_db_setup")
    with request.getfixturevalue("django_db_blocker").unblock(), use_fresh_database():
        yield


def pytest_collection_finish() -> None:
    """Spare the garbage collector thousands of tests that live to the end."""
    gc.freeze()
    gc.set_threshold(20_000)


@pytest.hookimpl(tryfirst=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Have a process for each core, or two if slow tests take part: they spend half of their time waiting."""
    per_core = 1 if config.getoption("markexpr") == "not slow" else 2
    return per_core * (os.process_cpu_count() or 1)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Spread the slow modules over the first two thirds of a shared run, the largest first.

    At the start they would all wait while the cores idle; at the end one process would be left with them.
    """
    if hasattr(config, "workerinput"):
        # pytest-django puts tests without a database last, and among these are the longest.
        items.sort(key=lambda item: item.get_closest_marker("django_db") is not None)
        counts = Counter(item.path for item in items if item.get_closest_marker("slow"))
        slow = dict(counts.most_common())
        quick = dict.fromkeys(item.path for item in items if item.path not in slow)
        place = {path: number / len(quick) for number, path in enumerate(quick)}
        place |= {path: number / len(slow) * 2 / 3 for number, path in enumerate(slow)}
        items.sort(key=lambda item: (place[item.path], item.path))


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Make a folder for SQLite's files and, for a run on PostgreSQL, a server if none is given."""
    _reduce_startup_cost(early_config)
    _stop_passing_on_ignored_signals()
    # Each process that a test starts would compile Django and the package anew.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    if "BACKWAVE_TEST_FOLDER" not in os.environ:
        folder = os.environ["BACKWAVE_TEST_FOLDER"] = tempfile.mkdtemp(prefix="backwave-")
        early_config.add_cleanup(lambda: shutil.rmtree(folder))
    if chosen_database() == "postgres" and not os.environ.get("BACKWAVE_TEST_POSTGRES_URL"):
        server = PostgresServer()
        early_config.add_cleanup(server.remove)
        server.start()
        os.environ["BACKWAVE_TEST_POSTGRES_URL"] = server.url("backwave")


def _stop_passing_on_ignored_signals() -> None:
    """Let workers get the signals that `nohup` or a shell's `&` has told this process to ignore."""
    for name in ("SIGHUP", "SIGINT", "SIGQUIT"):
        number = getattr(signal, name, None)  # Windows has only SIGINT
        if number is not None and signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)  # unlike SIG_IGN, a handler is not inherited


def _reduce_startup_cost(config: pytest.Config) -> None:
    """Leave out what no test needs. It adds up, because each mutant has a pytest of its own."""
    gc.set_threshold(100_000)  # imports and collection make many objects, and little garbage
    os.environ["HYPOTHESIS_NO_PLUGINS"] = "1"  # it would import all of trio, which comes with Selenium
    # pytest rewrites the asserts of each package that has a plugin. Such modules load slower, and the
    # workers that tests start would compile ours a second time. There is no public way to take that back.
    with suppress(AttributeError):
        hook = config.pluginmanager.rewrite_hook
        hook._must_rewrite -= {"django_backwave", "hypothesis"}
        hook._marked_for_rewrite_cache.clear()
