"""Decorated functions and static methods work as jobs; methods and a shell's functions are refused."""

from __future__ import annotations

import pickle

import pytest
from django.core.management import call_command

from django_backwave import job
from django_backwave.exceptions import InvalidArguments, InvalidJob
from django_backwave.testing import run_jobs
from tests.api.shapes import Mailer, charge, pack, refund


@pytest.mark.django_db
def test_a_decorator_may_hand_arguments_in():
    charge.enqueue(7)
    charge.enqueue(order_id=8)
    pack.enqueue(order_id=9)

    assert [run.result.output for run in run_jobs()] == [["gateway", 7], ["gateway", 8], "order 9"]


@pytest.mark.parametrize(("task", "kwargs"), [(charge, {"oder_id": 7}), (pack, {})])
def test_what_cannot_fit_is_still_refused(task, kwargs):
    with pytest.raises(InvalidArguments):
        task.enqueue(**kwargs)


def test_a_key_is_not_guessed_from_shifted_arguments():
    with pytest.raises(InvalidArguments, match="let key be a function"):
        refund.enqueue(7)


def test_a_static_methods_task_can_be_pickled():
    assert pickle.loads(pickle.dumps(Mailer.send)) == Mailer.send  # noqa: S301 - our own


def test_a_method_is_refused():
    with pytest.raises(InvalidJob, match="is a method, and a job cannot store its self"):
        job(Mailer.method)


def test_a_function_of_a_shell_is_refused():
    with pytest.raises(InvalidJob, match="hello is defined in a shell"):
        call_command("shell", command="from django_backwave import job\n@job\ndef hello(): ...")
