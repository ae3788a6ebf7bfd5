"""`OPTIONS["tasks"]` gives options to single tasks, by name or pattern."""

import pickle
from dataclasses import replace
from datetime import timedelta

import pytest
from django.tasks.exceptions import InvalidTaskBackend

from django_backwave import Limit, job
from django_backwave.checks import check_handlers, check_options
from django_backwave.client.jobs import BackWaveTask
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Job
from django_backwave.testing import run_jobs, virtual_clock
from tests.contract.django_tasks import handlers

MODULE = handlers.__name__
ADD = f"{MODULE}.add"
OURS = "django_backwave.BackWaveBackend"


@pytest.fixture
def set_entries(settings, db):
    def set_entries(entries, backend=OURS, **defaults):
        options = {"tasks": entries, **defaults}
        settings.TASKS = {"default": {"BACKEND": backend, "QUEUES": [], "OPTIONS": options}}

    return set_entries


def test_entry_limits_the_attempts_of_one_task(set_entries, define_task):
    set_entries({f"{MODULE}.fail": {"max_attempts": 2}})
    result = define_task("fail").enqueue()

    with virtual_clock():
        run_jobs(until=timedelta(hours=1), raise_errors=False)

    result.refresh()
    assert (result.status, result.attempts) == ("FAILED", 2)
    assert define_task("add").max_attempts == 10


def test_entry_sets_the_stored_options_and_those_that_workers_read(set_entries, define_task):
    stored = {"queue_name": "slow", "priority": -5, "timeout": 600, "lease": 120}
    limit = Limit("reports", at_once=2)
    set_entries({ADD: {**stored, "give_up_on": KeyError, "limit": limit, "process": True, "keep": 0}})
    add = define_task("add")

    add.enqueue(1)

    row = Job.objects.get()
    assert (row.queue, row.priority, row.timeout_seconds, row.lease_seconds) == tuple(stored.values())
    assert (add.give_up_on, add.limit, add.process, add.keep) == ((KeyError,), limit, True, 0)


@pytest.mark.parametrize(
    ("entries", "decorator", "expected"),
    [
        ({"other.*": 1}, {}, 7),
        ({"*": 1}, {}, 1),
        ({f"{MODULE}.*": 2, "*": 1}, {}, 2),
        ({"*": 1, f"{MODULE}.*": 2}, {}, 2),
        ({"*": 1}, {"max_attempts": 3}, 3),
        ({ADD: 4, f"{ADD}*": 2}, {"max_attempts": 3}, 4),
    ],
)
def test_name_beats_decorator_beats_longest_pattern_beats_default(set_entries, entries, decorator, expected):
    set_entries({entry: {"max_attempts": number} for entry, number in entries.items()}, max_attempts=7)

    assert BackWaveTask(func=handlers.add, **decorator).max_attempts == expected
    assert job(**decorator)(handlers.add).max_attempts == expected


def test_options_of_several_matching_entries_are_combined(set_entries, define_task):
    set_entries({"*": {"timeout": 60, "lease": 30}, ADD: {"timeout": None, "priority": 3}})

    add = define_task("add")

    assert (add.timeout, add.lease, add.priority) == (None, 30, 3)


def test_pattern_replaces_only_the_queue_and_priority_that_django_fills_in(set_entries, define_task):
    set_entries({"*": {"queue_name": "slow", "priority": -5}})

    tasks = [
        job(queue_name="default", priority=0)(handlers.add),
        define_task("give", queue_name="mail"),
        define_task("fail"),
    ]

    assert [(each.queue_name, each.priority) for each in tasks] == [
        ("default", 0),
        ("mail", -5),
        ("slow", -5),
    ]


def test_using_beats_the_entry_also_in_copies(set_entries, define_task):
    set_entries({ADD: {"priority": 3, "max_attempts": 2}})

    changed = define_task("add").using(priority=0)

    for each in (changed, replace(changed), pickle.loads(pickle.dumps(changed))):  # noqa: S301 - our own
        assert (each.priority, each.max_attempts) == (0, 2)


def test_djangos_own_backend_ignores_the_entries(set_entries, define_task):
    set_entries({ADD: {"max_attempts": 2}}, backend="django.tasks.backends.immediate.ImmediateBackend")

    assert define_task("add").enqueue(1, 2).return_value == 3


def test_async_task_refuses_process_from_a_pattern_until_its_entry_turns_that_off(set_entries, define_task):
    set_entries({"*": {"process": True}})
    with pytest.raises(
        InvalidJob, match=r"later \(with TASKS\['default'\]\['OPTIONS'\]\['tasks'\]\) must be"
    ):
        define_task("later")

    set_entries({"*": {"process": True}, f"{MODULE}.later": {"process": False}})
    assert define_task("later").process is False


@pytest.mark.parametrize(
    ("entries", "told"),
    [
        ([ADD], "['tasks'] must be a dict whose keys are job names or patterns, got ['tests."),
        ({7: {}}, "['tasks'] must be a dict whose keys are job names or patterns, got {7: {}}"),
        ({"*": 3}, "['tasks']['*'] must be a dict, got 3."),
        ({"*": {"atomic": True}}, "['tasks']['*'] has the unknown option 'atomic'. The options are: max_"),
        ({"*": {"max_attempts": 0}}, "['tasks']['*'] must be a whole number from 1 to"),
        ({"*": {"priority": 101}}, "['tasks']['*'] must be a whole number from -100 to 100, got 101."),
        ({"*": {"queue_name": ""}}, "['tasks']['*'] must have 1 to 100 characters"),
    ],
)
def test_invalid_entry_gives_e005_and_stops_the_definition(set_entries, define_task, entries, told):
    set_entries(entries)

    [error] = check_options()

    assert error.id == "django_backwave.E005"
    assert told in error.msg
    with pytest.raises(InvalidTaskBackend):
        define_task("add")


def test_each_invalid_entry_and_inline_signals_get_their_own_e005(set_entries):
    set_entries({"a": {"lease": 0}, "b": {}, "c": {"keep": -1}}, inline_signals="yes")

    assert [error.msg.split()[0] for error in check_options()] == ["lease", "keep", "inline_signals"]


def test_entry_that_matches_no_task_gives_w044_with_the_closest_name(set_entries, define_task):
    set_entries({ADD: {}, f"{MODULE}.g*": {}, f"{MODULE}.ad": {}, "shop.*": {}})
    job(handlers.give)
    define_task("add")

    misspelt, unknown = (each for each in check_handlers() if each.id == "django_backwave.W044")

    assert f"has '{MODULE}.ad', which matches no task" in misspelt.msg
    assert misspelt.hint == f"Did you mean {ADD!r}?"
    assert "has 'shop.*'" in unknown.msg


def test_entry_for_a_task_of_another_alias_has_no_effect_and_gives_w044(settings, db, define_task):
    other = {"BACKEND": OURS, "OPTIONS": {"tasks": {ADD: {"max_attempts": 2}}}}
    settings.TASKS = {"default": {"BACKEND": OURS}, "other": other}

    assert define_task("add").max_attempts == 10
    assert "django_backwave.W044" in {each.id for each in check_handlers()}
