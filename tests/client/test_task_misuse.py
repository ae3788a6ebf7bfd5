"""A job's enqueue can be mocked, and the habits of other queues get an answer."""

import asyncio
import copy
import pickle
from dataclasses import FrozenInstanceError
from unittest import mock

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task
from django.template import Context, Template

from django_backwave import job
from django_backwave.checks import check_settings
from django_backwave.exceptions import InvalidJob, InvalidStep
from django_backwave.testing import enqueued_jobs, run_jobs

pytestmark = pytest.mark.django_db


@job
def send_receipt(order_id): ...


@job
def other(order_id): ...


@job(takes_context=True, steps=["send"])
def flow(context):
    context.step("send", send_receipt, 7)


urgent = send_receipt.using(priority=10)


def test_patching_enqueue_affects_all_copies_of_that_task_until_the_patch_ends():
    with mock.patch(f"{__name__}.send_receipt.enqueue") as outer:
        made_meanwhile = send_receipt.using(priority=5)
        with mock.patch.object(send_receipt, "enqueue") as inner:
            send_receipt.enqueue(1)
        for task in (send_receipt, urgent, made_meanwhile, other):
            task.enqueue(2)
        assert pickle.loads(pickle.dumps(urgent)) == copy.deepcopy(urgent) == urgent  # noqa: S301
    made_meanwhile.enqueue(3)

    assert (inner.mock_calls, outer.mock_calls) == ([mock.call(1)], [mock.call(2)] * 3)
    assert [(each.args, each.task.priority) for each in enqueued_jobs()] == [([2], 0), ([3], 5)]


def test_the_async_enqueue_can_be_patched():
    with mock.patch.object(send_receipt, "aenqueue") as patched:
        asyncio.run(send_receipt.aenqueue(7))

    patched.assert_awaited_once_with(7)


def test_monkeypatch_leaves_nothing_behind():
    with mock.patch.object(send_receipt, "enqueue"), pytest.MonkeyPatch.context() as patch:
        patch.setattr(send_receipt, "enqueue", str)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(send_receipt, "enqueue", str)
        assert send_receipt.enqueue(7) == "7"

    assert urgent.enqueue(7).task.priority == 10


def test_patching_enqueue_on_djangos_task_class_affects_jobs():
    with mock.patch.object(Task, "enqueue") as patched:
        send_receipt.enqueue(7)

    patched.assert_called_once_with(7)


def test_options_stay_frozen():
    for change in (lambda: setattr(urgent, "priority", 1), lambda: delattr(urgent, "priority")):
        with pytest.raises(FrozenInstanceError, match=r"using\(\)"):
            change()


def test_direct_call_delay_and_apply_async_raise_errors_that_suggest_enqueue():
    with pytest.raises(TypeError, match=r"Write send_receipt\.enqueue\(.* or send_receipt\.call\("):
        send_receipt(7)
    with pytest.raises(AttributeError, match=r"no delay\(\)\. Write send_receipt\.enqueue\("):
        send_receipt.delay(7)
    with pytest.raises(AttributeError, match=r"Write send_receipt\.using\(\.\.\.\)\.enqueue\("):
        send_receipt.apply_async([7])
    with pytest.raises(AttributeError, match="object has no attribute 'enqeue'"):
        send_receipt.enqeue(7)


def test_autospec_of_a_job_is_not_callable_and_has_no_delay():
    stand_in = mock.create_autospec(send_receipt)

    stand_in.enqueue(7)
    with pytest.raises(TypeError):
        stand_in(7)
    assert not hasattr(stand_in, "delay")


def test_job_is_not_treated_as_a_callable_by_templates_options_steps_or_hooks(settings):
    assert Template("{{ task.name }}").render(Context({"task": send_receipt})) == "send_receipt"
    for options in ({"key": other}, {"backoff": other}):
        with pytest.raises(InvalidJob):
            job(**options)(send_receipt.func)
    flow.enqueue()
    with pytest.raises(InvalidStep, match="takes a function"):
        run_jobs()

    settings.BACKWAVE = {"ON_ENQUEUE": [f"{__name__}.other"]}
    assert [each.id for each in check_settings()] == ["django_backwave.E002"]
    with pytest.raises(ImproperlyConfigured, match="cannot be called"):
        send_receipt.enqueue(7)


@pytest.mark.parametrize("options", [{}, {"timeout": 60}])
def test_a_queue_as_the_decorators_first_argument_hints_at_queue_name(options):
    with pytest.raises(TypeError, match=r"write @job\(queue_name='high'\)"):
        job("high", **options)
