"""Celery's tasks under `run_jobs_immediately()`."""

import pytest
from celery import chain
from django.db import transaction
from kombu.exceptions import OperationalError

from django_backwave.models import Job
from django_backwave.testing import run_jobs_immediately

pytestmark = pytest.mark.django_db


def test_delay_runs_the_task_when_the_transaction_ends(tasks):
    with run_jobs_immediately():
        assert tasks.add.delay(1, 2).result == 3
        with transaction.atomic():
            result = tasks.add.delay(3, 4)
            assert not result.ready()

    assert result.result == 7


def test_a_chain_runs_to_its_end(tasks):
    with run_jobs_immediately():
        assert chain(tasks.add.s(1, 2), tasks.add.s(4)).delay().result == 7


def test_a_tasks_connection_error_does_not_make_kombu_send_it_again(tasks, monkeypatch):
    error_class = tasks.app.connection().recoverable_connection_errors[0]

    def lose_connection(*_):
        raise error_class("another service is down")

    monkeypatch.setattr(tasks.add, "run", lose_connection)
    with pytest.raises((error_class, OperationalError)) as caught, run_jobs_immediately():
        tasks.add.delay(1, 2)

    assert caught.type is error_class
    assert Job.objects.count() == 1
