"""Which tests run on which database."""

from types import SimpleNamespace

import pytest

from tests.support.database_repeats import DATABASES, REPEATED_FOLDERS, TESTS, databases_of, uses_database


def database_test(folder, **marks):
    """Return a stand-in for a collected test that uses the database."""
    markers = {name: SimpleNamespace(args=args) for name, args in {"django_db": (), **marks}.items()}
    return SimpleNamespace(
        get_closest_marker=markers.get, path=TESTS / folder / "test_it.py", nodeid="test_it"
    )


@pytest.mark.parametrize(
    ("folder", "marks", "expected"),
    [
        ("a_new_folder", {}, ("sqlite",)),
        ("store", {}, DATABASES),
        ("store/claim", {"slow": ()}, DATABASES),
        ("admin", {"repeat_on": ("mysql",)}, ("sqlite", "mysql")),
        ("store", {"repeat_on": ("postgres",)}, ("sqlite", "postgres")),
        ("store", {"only_on": ("sqlite",)}, ("sqlite",)),
        ("admin", {"only_on": ("postgres",), "repeat_on": ("mysql",)}, ("postgres",)),
    ],
)
def test_folder_and_markers_choose_the_databases(folder, marks, expected):
    assert databases_of(database_test(folder, **marks)) == expected


def test_repeating_all_runs_an_unmarked_test_everywhere():
    assert databases_of(database_test("admin"), "all") == DATABASES


def test_repeating_all_respects_only_on():
    assert databases_of(database_test("admin", only_on=("mysql",)), "all") == ("mysql",)


@pytest.mark.parametrize(
    ("marks", "expected"),
    [({}, "sqlite"), ({"only_on": ("mysql", "postgres")}, "postgres"), ({"only_on": ("mysql",)}, "mysql")],
)
def test_without_repeats_a_test_runs_on_the_first_of_its_databases(marks, expected):
    assert databases_of(database_test("store", **marks), "none") == (expected,)


@pytest.mark.parametrize("marker", ["only_on", "repeat_on"])
@pytest.mark.parametrize("names", [(), ("sqlite", "postgresql")])
def test_a_marker_with_a_missing_or_unknown_database_is_refused(marker, names):
    with pytest.raises(pytest.UsageError, match="Name one or more of sqlite, postgres, mysql"):
        databases_of(database_test("store", **{marker: names}))


@pytest.mark.repeat_on("postgres")
def test_a_test_without_database_access_runs_only_on_sqlite(request):
    assert databases_of(request.node) == ("sqlite",)


def test_a_plain_test_uses_no_database(request):
    assert not uses_database(request.node)


@pytest.mark.django_db
def test_a_test_with_the_django_db_marker_uses_the_database(request):
    assert uses_database(request.node)


def test_a_test_with_a_database_fixture_uses_the_database(request, admin_user):
    assert uses_database(request.node)


def test_every_repeated_folder_exists():
    assert [folder for folder in REPEATED_FOLDERS if not folder.is_dir()] == []
