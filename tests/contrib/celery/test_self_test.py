"""A worker refuses to start with a Celery whose private parts have changed."""

import logging
import subprocess
import sys
from unittest import mock

import celery
import pytest
from celery import _state, signals
from celery.app import trace
from celery.utils.dispatch import Signal
from celery.worker.request import Request
from django.core.management import CommandError, call_command

from django_backwave.contrib.celery import private_api, project, self_test
from tests.support.databases import child_environment

# No test here has the database, so that any query fails.


@pytest.fixture(autouse=True)
def reset_self_test_cache(monkeypatch):
    monkeypatch.setattr(project, "flags", {})
    self_test._run_self_test_once.cache_clear()


def patch_tracer_result(change):
    """Patch the tracer to return another tuple."""
    build = trace.build_tracer

    def build_tracer(*args, **kwargs):
        tracer = build(*args, **kwargs)
        return lambda *call: change(*tracer(*call))

    return mock.patch.object(trace, "build_tracer", build_tracer)


def test_a_fifth_value_in_the_tracer_s_tuple_stops_the_worker_before_it_takes_a_job(tasks):
    with patch_tracer_result(lambda *four: (*four, None)), pytest.raises(CommandError) as refused:
        call_command("backwave_worker", "--drain")

    said = str(refused.value)
    assert said.startswith(f"Celery {celery.__version__} failed the worker's self-test in its tracer")
    assert "too many values to unpack" in said
    assert f'pip install "{self_test.TESTED_VERSIONS}"' in said


def patch_celery(owner, name, new=lambda *_, **__: None):
    return mock.patch.object(owner, name, new)


@pytest.mark.parametrize(
    ("change", "part"),
    [
        (
            patch_tracer_result(lambda result, info, seconds, text: (result, info, text, seconds)),
            "task that succeeds",
        ),
        (
            patch_tracer_result(lambda result, info, seconds, text: (result, None, seconds, text)),
            "task that fails",
        ),
        (
            patch_celery(Request, "on_success", lambda self, failed, result, seconds: None),
            "task that succeeds",
        ),
        (patch_celery(Request, "on_accepted", lambda self, pid: None), "task that succeeds"),
        (
            patch_celery(Request, "reject", lambda self, requeue: self._on_reject(requeue)),
            "task that is rejected",
        ),
        (patch_celery(Request, "on_timeout"), "Request.on_timeout"),
        (patch_celery(Request, "_announce_revoked", lambda self, reason: None), "task that is revoked"),
        (patch_celery(Request, "__init__", lambda self, message: None), "Request ("),
        (patch_celery(trace, "setup_worker_optimizations", lambda app: None), "setup"),
        (patch_celery(_state, "_set_task_join_will_block", None), "setup"),
        (patch_celery(Signal, "_live_receivers", lambda self, sender: ([], [])), "setup"),
    ],
)
def test_self_test_error_names_the_celery_internal_that_changed(change, part):
    with change, pytest.raises(CommandError, match="self-test") as refused:
        self_test.run()

    assert part in str(refused.value)
    assert logging.root.manager.disable == logging.NOTSET


def test_self_test_sends_no_signals_logs_nothing_and_keeps_the_current_app(tasks, monkeypatch, caplog):
    caplog.set_level(logging.DEBUG)
    for name in ("RESULT_BACKEND", "BROKER_URL", "CONFIG_MODULE", "LOADER"):
        monkeypatch.setenv(f"CELERY_{name}", "fails_if_used")
    monkeypatch.setattr(project, "app", None)
    heard, apps = [], set(private_api.current_app_candidates())
    watched = [each for each in vars(signals).values() if isinstance(each, Signal)]

    def hear(signal, **_):
        heard.append(signal.name)

    for signal in watched:
        signal.connect(hear)
    try:
        self_test.run()
        assert (heard, caplog.messages) == ([], [])
        assert (_state.get_current_app(), set(private_api.current_app_candidates())) == (tasks.app, apps)

        signals.task_prerun.send(None)
        assert heard == ["task_prerun"]
    finally:
        for signal in watched:
            signal.disconnect(hear)


WITH_SENTRY = """
import django, sentry_sdk

class Printed(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        print(*(item.type for item in envelope.items))

sentry_sdk.init(transport=Printed(), traces_sample_rate=1.0)
assert sentry_sdk.get_client().get_integration("celery")
django.setup()
from django_backwave.contrib.celery import self_test
self_test.run()
sentry_sdk.flush()
"""


@pytest.mark.slow
@pytest.mark.only_on("sqlite")
def test_sentry_gets_neither_an_event_nor_a_span():
    ran = subprocess.run(
        [sys.executable, "-c", WITH_SENTRY], env=child_environment(), capture_output=True, text=True
    )

    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "", "")
