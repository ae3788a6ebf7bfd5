"""Querysets, relatives and backends that a release has pickled still load, and still work."""

import base64
import json
import pickle
from pathlib import Path

import django
import pytest

from django_backwave.backend import BackWaveBackend
from django_backwave.core.protocol import StopReason
from tests.api.handlers import echo
from tests.kept.live_objects import CHILD_ID, PARENT_ID, create_parent_and_child, make_live_objects
from tests.kept.values import names_in_pickle

HERE = Path(__file__).parent
LOADABLE = set(json.loads((HERE / "kept.json").read_text())["loadable"])
STORED = {file.parent.name: json.loads(file.read_text()) for file in sorted(HERE.glob("*/live_objects.json"))}

pytestmark = [pytest.mark.django_db, pytest.mark.only_on("sqlite")]


@pytest.fixture(params=STORED)
def stored(request):
    return STORED[request.param]


def load(stored, name):
    return pickle.loads(base64.b64decode(stored["pickles"][name]))  # noqa: S301 - our own


def test_a_pickled_reason_of_a_stop_loads(stored):
    assert load(stored, "stop_reason") is StopReason.TIMEOUT


def test_pickled_parents_read_their_jobs(stored):
    create_parent_and_child()

    assert [parent.args for parent in load(stored, "parents")] == [["parent"]]


def test_a_pickled_backend_enqueues(stored):
    backend = load(stored, "backend")

    assert isinstance(backend, BackWaveBackend)
    assert backend.get_result(backend.enqueue(echo, [7], {}).id).args == [7]


@pytest.mark.filterwarnings("ignore:Pickled .* Django version:RuntimeWarning")
def test_pickled_querysets_keep_their_rows_and_can_run_again(stored):
    if list(django.VERSION[:2]) != stored["django"]:
        pytest.skip("needs the version of Django that made the pickle")
    jobs = load(stored, "jobs")
    assert [job.pk for job in jobs] == [PARENT_ID, CHILD_ID]

    echo.enqueue(7)

    assert jobs.all().count() == 1
    assert load(stored, "leases").all().count() == 0


def test_new_pickles_reference_only_names_of_the_previous_release():
    assert names_in_pickle(pickle.dumps(make_live_objects())) <= LOADABLE
