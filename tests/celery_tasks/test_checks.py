"""The list of differences that `manage.py check` gives, the beat entries, and the worker's flags."""

import sys
from unittest import mock

import pytest
from celery import Celery, signals
from celery.schedules import crontab
from django.core.management import CommandError, call_command
from kombu import Queue
from kombu.common import Broadcast

from django_backwave.checks import check_celery, check_handlers
from django_backwave.client import declarations

BEAT = "django_backwave.contrib.celery.beat"


@pytest.fixture
def app(tasks, settings):
    """An app without any difference, in the place of the project's."""
    from django_backwave.contrib.celery import project

    made = Celery(broker="backwave://", set_as_current=False)
    made.finalize()
    for name in [name for name in made.tasks if not name.startswith("celery.")]:
        made.tasks.unregister(name)
    with mock.patch.object(project, "app", return_value=made):
        yield made
    sys.modules.pop(BEAT, None)
    vars(sys.modules[BEAT.rpartition(".")[0]]).pop("beat", None)
    signals.beat_init.receivers.clear()


def send(order=None): ...


def found():
    return {each.id.rpartition(".")[2]: each.msg for each in check_celery()}


def test_a_plain_project_has_nothing_to_read(app):
    assert found() == {}


@pytest.mark.parametrize(
    ("setting", "value", "id", "name"),
    [
        ("broker_write_url", "redis://:secret@cache", "E012", "to redis://, so"),
        ("result_backend", "rpc://", "E013", "rpc://"),
        ("task_protocol", 1, "E013", "task_protocol 1"),
        ("task_queues", [Broadcast("all", queue="all")], "E013", "'all'"),
        ("accept_content", ["pickle"], "W023", "pickle"),
        ("task_routes", {"shop.*": {"priority": 3}}, "W027", "shop.*"),
        ("task_routes", {"shop.*": {"queue": "heavy"}}, "W028", "heavy"),
        ("worker_pool", "gevent", "W029", "50 threads"),
        ("worker_send_task_events", True, "W030", "worker_send_task_events"),
        ("task_queues", [Queue("celery", queue_arguments={"x-message-ttl": 5})], "W030", "x-message-ttl"),
    ],
)
def test_a_setting_is_named(app, setting, value, id, name):
    app.conf[setting] = value

    assert name in found()[id]


@pytest.mark.parametrize(
    ("options", "id"),
    [
        ({"rate_limit": "2/s"}, "W025"),
        ({"acks_late": True}, "W026"),
        ({"backwave": {"detached": True}}, "W031"),
    ],
)
def test_a_task_is_named(app, options, id):
    app.task(name="shop.send", shared=False, **options)(send)

    assert "shop.send" in found()[id]


def test_a_receiver_and_atomic_requests_are_named(app):
    from django.db import connection

    def warm_up(**_): ...

    signals.worker_ready.connect(warm_up)
    with mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True):
        messages = found()
    signals.worker_ready.disconnect(warm_up)

    assert "warm_up (receives worker_ready)" in messages["W024"]
    assert "ATOMIC_REQUESTS" in messages["W022"]


@pytest.mark.parametrize(
    ("options", "words"),
    [({"retries": 3}, "must be a dict with some of the keys"), ({"key": "{id}"}, "not a parameter")],
)
def test_a_wrong_option_stops_the_worker(app, options, words):
    app.task(name="shop.send", shared=False, backwave=options)(send)

    [error] = check_handlers()
    assert (error.id, words in error.msg) == ("django_backwave.E004", True)


def test_beat_entries_become_schedules_or_errors(app, settings):
    settings.BACKWAVE |= {"CELERY_BEAT": True}
    app.task(name="report", shared=False)(send)
    app.conf.task_routes = {"report": {"queue": "slow"}}
    app.conf.beat_schedule = {
        "nightly": {"task": "report", "schedule": crontab(0, 3, "mon-fri")},
        "unlucky": {"task": "report", "schedule": crontab(0, 0, "fri", 13)},
    }

    assert "'unlucky'" in found()["E014"]
    assert [each for each in check_handlers() if each.id.endswith("W009")] == []
    schedules = {each.name: each for each in declarations.declared().values()}
    assert schedules["nightly"].task.queue_name == "slow"
    assert "celery.backend_cleanup" in schedules
    with pytest.raises(SystemExit, match="twice"):
        signals.beat_init.send(None)


def test_the_broker_without_the_app_is_an_error(settings):
    settings.CELERY_BROKER_URL = "backwave://"

    assert "CELERY_APP" in found()["E011"]


@pytest.mark.parametrize(("flag", "words"), [("-B", "CELERY_BEAT"), ("--pidfile=x", "systemd")])
def test_a_flag_is_answered(app, flag, words):
    with pytest.raises(CommandError, match=words):
        call_command("backwave_worker", flag)
