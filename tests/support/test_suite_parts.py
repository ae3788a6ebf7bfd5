"""Which tests run in which part, and on which database."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.conftest import has_no_test_selection
from tests.support.first_part import TESTS, first_part_paths
from tests.support.suite_parts import EXTRA, FIRST, REST, is_quick, needs_database, part_of, runs_on

pytestmark = pytest.mark.not_on("postgres", "mysql")


DATABASES = ("sqlite", "postgres", "mysql")


def marked(marks, module="store/test_fence.py"):
    markers = {mark: SimpleNamespace(args=args) for mark, args in {"django_db": (), **marks}.items()}
    return SimpleNamespace(get_closest_marker=markers.get, path=TESTS / module)


@pytest.mark.parametrize(
    ("marks", "on_each_database"),
    [
        ({}, [FIRST, REST, REST]),
        ({"first": ()}, [FIRST, FIRST, FIRST]),
        ({"first": (), "slow": ()}, [REST, REST, REST]),
        ({"first": (), "slow": (), "extra": ()}, [EXTRA, EXTRA, EXTRA]),
        ({"rest": ()}, [REST, REST, REST]),
        ({"rest": (), "sample": ()}, [FIRST, REST, REST]),
        ({"slow": (), "sample": ()}, [FIRST, REST, REST]),
        ({"slow": (), "guarantee": (1,)}, [FIRST, FIRST, FIRST]),
        ({"extra_on": ("sqlite",), "slow": ()}, [EXTRA, REST, REST]),
        ({"extra_on": ("sqlite",)}, [FIRST, REST, REST]),
        ({"extra_on": ("sqlite",), "slow": (), "sample": ()}, [FIRST, REST, REST]),
        ({"extra_on": ("sqlite",), "slow": (), "only_on": ("sqlite",)}, [REST, None, None]),
        ({"extra_on": ("mysql",)}, [FIRST, REST, EXTRA]),
        ({"extra_on": ("mysql",), "only_on": ("postgres", "mysql")}, [None, FIRST, FIRST]),
        ({"not_on": ("mysql",)}, [FIRST, REST, None]),
        ({"not_on": ("postgres", "mysql")}, [FIRST, None, None]),
        ({"not_on": ("sqlite", "mysql")}, [None, FIRST, None]),
    ],
)
def test_a_part_is_chosen_by_marks(marks, on_each_database):
    item = marked(marks)

    assert [part_of(item, one) if runs_on(item, one) else None for one in DATABASES] == on_each_database


@pytest.mark.parametrize(
    ("marks", "expected"),
    [
        ({}, True),
        ({"rest": ()}, False),
        ({"slow": (), "sample": ()}, False),
        ({"slow": (), "guarantee": (1,)}, False),
        ({"only_on": ("postgres",)}, False),
    ],
)
def test_plain_pytest_runs_the_quick_tests_of_the_first_part(marks, expected):
    assert is_quick(marked(marks), "sqlite") == expected


@pytest.mark.parametrize(
    ("source", "options", "expected"),
    [
        ("TESTPATHS", {}, True),
        ("ARGS", {}, False),
        ("TESTPATHS", {"keyword": "fence"}, False),
        ("TESTPATHS", {"markexpr": "process"}, False),
        ("TESTPATHS", {"lf": True}, False),
    ],
)
def test_a_selection_on_the_command_line_is_made_from_all_tests(source, options, expected):
    config = SimpleNamespace(args_source=pytest.Config.ArgsSource[source], getoption=options.get)

    assert has_no_test_selection(config) == expected


def test_database_marks_are_valid_and_keep_each_test_in_the_default_run(request):
    for item in request.session.items:
        marks = [mark for mark in item.iter_markers() if mark.name in ("only_on", "not_on", "extra_on")]
        parts = {part_of(item, one) for one in DATABASES if runs_on(item, one)}

        assert {name for mark in marks for name in mark.args} <= {*DATABASES}, item.nodeid
        assert parts - {EXTRA} or item.get_closest_marker("extra"), item.nodeid


def test_a_test_without_database_access_runs_only_on_sqlite(request):
    assert [one for one in DATABASES if runs_on(request.node, one)] == ["sqlite"]


def test_a_plain_test_needs_no_database(request):
    assert not needs_database(request.node)


@pytest.mark.django_db
def test_needs_database_is_true_with_the_django_db_marker(request):
    assert needs_database(request.node)


def test_needs_database_is_true_with_a_database_fixture(request, admin_user):
    assert needs_database(request.node)


@pytest.mark.parametrize("marks", [{}, {"first": ()}, {"guarantee": (1,), "extra_on": DATABASES}])
def test_a_module_that_the_first_part_does_not_list_runs_in_the_rest(marks):
    assert {part_of(marked(marks, "test_unlisted.py"), database) for database in DATABASES} == {REST}


@pytest.mark.parametrize("database", DATABASES)
def test_every_path_of_the_first_part_exists(database):
    assert [path for path in first_part_paths(database) if not path.exists()] == []
