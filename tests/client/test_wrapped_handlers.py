"""Decorated functions and static methods work as jobs; methods and a shell's functions get a warning."""

from __future__ import annotations

import pickle

import pytest
from django.core.management import call_command

from django_backwave import job
from django_backwave.client import registry
from django_backwave.exceptions import InvalidArguments
from django_backwave.testing import run_jobs
from tests.client.wrapped_handlers import Mailer, charge, pack, refund


@pytest.mark.django_db
def test_decorator_can_inject_handler_arguments():
    charge.enqueue(7)
    charge.enqueue(order_id=8)
    pack.enqueue(order_id=9)

    assert [run.result.output for run in run_jobs()] == [["gateway", 7], ["gateway", 8], "order 9"]


@pytest.mark.parametrize(("task", "kwargs"), [(charge, {"oder_id": 7}), (pack, {})])
def test_decorated_handler_still_refuses_arguments_that_cannot_match(task, kwargs):
    with pytest.raises(InvalidArguments):
        task.enqueue(**kwargs)


def test_key_template_is_refused_when_a_decorator_shifts_positional_arguments():
    with pytest.raises(InvalidArguments, match="let key be a function"):
        refund.enqueue(7)


def test_a_static_methods_task_can_be_pickled():
    assert pickle.loads(pickle.dumps(Mailer.send)) == Mailer.send  # noqa: S301 - our own


@pytest.mark.django_db
def test_a_method_runs_with_a_warning(caplog, monkeypatch):
    monkeypatch.setattr(registry._registry, "_tasks", {})

    job(Mailer.method).enqueue(None)

    assert "function=tests.client.wrapped_handlers.Mailer.method: it looks like a method" in caplog.text
    assert [run.outcome for run in run_jobs()] == ["succeeded"]


@pytest.mark.django_db
def test_job_defined_in_the_django_shell_runs_with_a_warning(caplog, monkeypatch):
    monkeypatch.setattr(registry._registry, "_tasks", {})

    call_command("shell", command="from django_backwave import job\n@job\ndef hello(): ...\nhello.enqueue()")

    assert "hello: it is defined in a shell" in caplog.text
    assert [run.outcome for run in run_jobs()] == ["succeeded"]
