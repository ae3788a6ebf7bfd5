"""An error of the search for `Secret` stops nothing, but with keys it lets no possible secret through."""

import sys
from datetime import date
from importlib import import_module

import pytest

from django_backwave import JobState, Secret
from django_backwave.checks import check_handlers
from django_backwave.exceptions import InvalidArguments, MissingEncryptionKey
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.integration.personal_data.support import MARKER, OLD_KEY, columns_with_marker, use_keys
from tests.support.processes import run_command

pytestmark = pytest.mark.django_db

MODULE = "tests.integration.personal_data.unsearchable_handlers"

each_handler = pytest.mark.parametrize("name", ["behind_dataclass", "with_raising_annotation"])
with_and_without_keys = pytest.mark.parametrize("keys", [[], [OLD_KEY]], ids=["no keys", "keys"])


@pytest.fixture
def handlers(own_registry):
    yield import_module(MODULE)
    del sys.modules[MODULE]


@each_handler
def test_project_without_keys_enqueues_and_runs_a_string(handlers, settings, name):
    use_keys(settings)

    getattr(handlers, name).enqueue("ana")

    assert [run.result.output for run in run_jobs()] == ["'ana'"]


def test_declared_class_passes_an_unhashable_decorator(handlers, settings):
    use_keys(settings)

    handlers.behind_dataclass.enqueue(handlers.Address("Bonn"))

    assert [run.result.output for run in run_jobs()] == ["Address(city='Bonn')"]


@with_and_without_keys
def test_check_reports_no_error(handlers, settings, keys):
    use_keys(settings, *keys)

    assert [each for each in check_handlers() if each.is_serious()] == []


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@with_and_without_keys
def test_worker_starts_and_runs_the_jobs(handlers, settings, keys):
    use_keys(settings)
    handlers.behind_dataclass.enqueue("ana")
    handlers.with_raising_annotation.enqueue("ana")

    run_command(
        "backwave_worker",
        "--drain",
        DJANGO_SETTINGS_MODULE="tests.integration.personal_data.settings",
        BACKWAVE_TEST_KEYS=" ".join(keys),
        BACKWAVE_TEST_HANDLERS=MODULE,
    )

    assert list(Job.objects.values_list("state", "output")) == [(JobState.SUCCEEDED, "'ana'")] * 2


@each_handler
@pytest.mark.parametrize("value", [MARKER, MARKER.encode(), [{"token": (1, MARKER)}]], ids=repr)
def test_text_is_refused_with_keys(handlers, name, value):
    with pytest.raises(InvalidArguments, match=r"search for Secret.*args\[0\]") as refusal:
        getattr(handlers, name).enqueue(value)

    assert MARKER not in str(refusal.value)


def test_text_in_an_object_is_refused_with_keys(handlers):
    with pytest.raises(InvalidArguments, match="update_wrapper"):
        handlers.behind_dataclass.enqueue(value=handlers.Address(MARKER))


@each_handler
def test_secret_and_values_without_text_are_taken_with_keys(handlers, name):
    task = getattr(handlers, name)
    first = task.enqueue({"token": Secret(MARKER), "days": [7, None, date(2027, 1, 1)]})
    task.enqueue(*first.args)

    assert [run.result.state for run in run_jobs()] == [JobState.SUCCEEDED] * 2
    assert columns_with_marker() == set()


def test_text_is_taken_for_a_parameter_whose_annotation_can_be_read(handlers):
    assert handlers.with_raising_annotation.enqueue(7, "label").args == [7, "label"]


@with_and_without_keys
def test_failure_does_not_hide_the_secret_of_another_parameter(handlers, write_module, settings, keys):
    use_keys(settings, *keys)
    source = f"""
        from django_backwave import Secret, job
        from {MODULE} import Row
        @job
        def handler(row: Row, token: Secret): ...
    """
    handler = import_module(write_module(source)).handler

    if keys:
        handler.enqueue(7, MARKER)
    else:
        with pytest.raises(MissingEncryptionKey):
            handler.enqueue(7, MARKER)
    assert columns_with_marker() == set()


@pytest.mark.parametrize("is_hashable", [True, False])
def test_decorator_that_calls_update_wrapper_shows_the_secret(handlers, write_module, is_hashable):
    source = f"""
        from dataclasses import dataclass
        from functools import update_wrapper
        from django_backwave import Secret, job
        from {MODULE} import Counted, forwarding
        @dataclass(eq={not is_hashable})
        class Decorator:
            function: object
            __call__ = Counted.__call__
            calls = 0
            def __post_init__(self): update_wrapper(self, self.function)
        @job
        @forwarding
        @Decorator
        def handler(token: Secret): return len(token.reveal())
    """
    import_module(write_module(source)).handler.enqueue(MARKER)

    assert [run.result.output for run in run_jobs()] == [len(MARKER)]
    assert columns_with_marker() == set()
