"""Follows the checks' hints literally, for each usual way to configure a Celery app."""

import re
from copy import deepcopy
from types import SimpleNamespace

import pytest
from celery import Celery
from kombu.common import Broadcast

from django_backwave.checks import celery_app

OLD_BROKER, OLD_BACKEND = "amqp://rabbit", "rpc://"


class CeleryProjectConfig:
    """The places where a project can configure its app."""

    def __init__(self, source=None, namespace=None, *, values=(), arguments=(), in_code=(), environment=()):
        self.source, self.namespace = source, namespace
        self.places = {"Django's settings": {"INSTALLED_APPS": []}, "your Celery configuration module": {}}
        if source:
            self.places[source].update(values)
        self.arguments, self.in_code, self.environment = dict(arguments), dict(in_code), dict(environment)

    def hints(self, monkeypatch):
        with monkeypatch.context() as patch:
            for name, value in self.environment.items():
                patch.setenv(name, value)
            app = Celery(set_as_current=False, fixups=[], **self.arguments)
            if self.source:
                app.config_from_object(SimpleNamespace(**self.places[self.source]), namespace=self.namespace)
            app.conf.update(self.in_code)
            checks = (
                celery_app._check_broker,
                celery_app._check_result_backend,
                celery_app._check_unsupported_features,
            )
            return [each.hint for check in checks for each in check(app)]

    def follow(self, hint):
        value = "backwave://" if '"backwave://"' in hint else "cache+memory://"
        for place, name in re.findall(r"In ([^,]+), set (\w+) to", hint):
            self.places[place][name] = value
        for name in re.findall(r"set (\w+)= of Celery", hint):
            self.arguments[name] = value
        for name in re.findall(r"Remove any (\w+)= of Celery", hint):
            self.arguments.pop(name, None)
        for name in re.findall(r"(\w+) (?:that your code puts into|in) app\.conf", hint):
            self.in_code.pop(name, None)
        for name in re.findall(r"Remove the setting (\w+)", hint):
            for values in (self.in_code, *self.places.values()):
                values.pop(name, None)
        for name in re.findall(r"Remove (\w+) from the environment", hint):
            del self.environment[name]


DJANGO, MODULE = "Django's settings", "your Celery configuration module"
NEW_NAMES = {
    "broker_url": OLD_BROKER,
    "broker_write_url": OLD_BROKER,
    "broker_transport": "amqp",
    "result_backend": OLD_BACKEND,
    "task_protocol": 1,
}
OLD_NAMES = {
    "BROKER_URL": OLD_BROKER,
    "BROKER_TRANSPORT": "amqp",
    "CELERY_RESULT_BACKEND": OLD_BACKEND,
    "CELERY_TASK_PROTOCOL": 1,
}
ARGUMENTS = {"broker": OLD_BROKER, "backend": OLD_BACKEND}
VARIABLES = {
    "CELERY_BROKER_URL": OLD_BROKER,
    "CELERY_BROKER_WRITE_URL": OLD_BROKER,
    "CELERY_RESULT_BACKEND": OLD_BACKEND,
}


def namespaced_settings(namespace):
    return {f"{namespace}_{name}".upper(): value for name, value in NEW_NAMES.items()}


WAYS = {
    "namespace": CeleryProjectConfig(DJANGO, "CELERY", values=namespaced_settings("CELERY")),
    "another namespace": CeleryProjectConfig(DJANGO, "TASKS", values=namespaced_settings("TASKS")),
    "no namespace": CeleryProjectConfig(DJANGO, values=OLD_NAMES),
    "no namespace, no settings": CeleryProjectConfig(DJANGO),
    "settings and arguments": CeleryProjectConfig(DJANGO, "CELERY", arguments=ARGUMENTS),
    "settings and code": CeleryProjectConfig(DJANGO, "CELERY", in_code=NEW_NAMES),
    "settings and environment": CeleryProjectConfig(DJANGO, "CELERY", environment=VARIABLES),
    "module": CeleryProjectConfig(MODULE, values=NEW_NAMES),
    "module with old names": CeleryProjectConfig(MODULE, values=OLD_NAMES),
    "arguments": CeleryProjectConfig(arguments=ARGUMENTS),
    "code": CeleryProjectConfig(in_code=NEW_NAMES),
    "environment": CeleryProjectConfig(environment=VARIABLES),
    "nothing": CeleryProjectConfig(),
}


@pytest.mark.parametrize("way", WAYS)
def test_following_the_hints_ends_the_errors(monkeypatch, way):
    project = deepcopy(WAYS[way])
    hints = project.hints(monkeypatch)
    assert hints

    for hint in hints:
        project.follow(hint)

    assert project.hints(monkeypatch) == []


def test_the_hint_for_a_missing_django_db_says_how_to_install_it(monkeypatch):
    project = CeleryProjectConfig(arguments={"broker": "backwave://", "backend": "django-db"})

    [hint] = project.hints(monkeypatch)

    assert 'install django-celery-results, add "django_celery_results" to INSTALLED_APPS' in hint


def test_the_hint_for_a_broadcast_queue_names_its_setting(monkeypatch):
    values = {"BROKER_URL": "backwave://", "CELERY_QUEUES": [Broadcast("all")]}

    [hint] = CeleryProjectConfig(DJANGO, values=values).hints(monkeypatch)

    assert "Remove it from the setting CELERY_QUEUES" in hint
