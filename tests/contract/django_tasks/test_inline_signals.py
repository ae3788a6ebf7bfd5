"""`run_jobs()` orders a task and its receivers as Django's own backend does."""

import contextvars

import pytest
from asgiref.sync import sync_to_async
from django.tasks import task
from django.tasks.signals import task_finished, task_started
from django.utils import translation

from django_backwave import job
from django_backwave.client import outbox
from django_backwave.testing import run_jobs
from django_backwave.worker.running import inline_signals

OURS = "django_backwave.BackWaveBackend"
IMMEDIATE = "django.tasks.backends.immediate.ImmediateBackend"
tenant = contextvars.ContextVar("tenant", default="nobody")


def read_tenant():
    return tenant.get()


async def read_tenant_async():
    return tenant.get()


@pytest.fixture
def tenants_after_reset(db):
    """Connect a pair of receivers, and give the tenant after each reset of its token."""
    tokens, found = [], []

    def activate(**_):
        tokens.append(tenant.set("acme"))

    def deactivate(**_):
        tenant.reset(tokens.pop())
        found.append(tenant.get())

    task_started.connect(activate)
    task_finished.connect(deactivate)
    yield found
    task_started.disconnect(activate)
    task_finished.disconnect(deactivate)


@pytest.mark.parametrize("function", [read_tenant, read_tenant_async])
@pytest.mark.parametrize("backend_path", [IMMEDIATE, OURS])
def test_task_sees_what_a_receiver_has_set(settings, tenants_after_reset, backend_path, function):
    settings.TASKS = {"default": {"BACKEND": backend_path}}

    result = task(function).enqueue()
    if backend_path == OURS:
        result = run_jobs()[0].result

    assert (result.return_value, tenants_after_reset) == ("acme", ["nobody"])


def switch_language():
    translation.activate("fr")


async def switch_language_async():
    translation.activate("fr")


@pytest.mark.parametrize("function", [switch_language, switch_language_async])
@pytest.mark.parametrize("is_async_receiver", [False, True])
def test_receiver_of_task_finished_sees_the_tasks_language(settings, db, function, is_async_receiver):
    settings.TASKS = {"default": {"BACKEND": OURS}}
    languages = []

    def note_language(**_):
        languages.append(translation.get_language())

    async def note_language_async(**_):
        await sync_to_async(note_language)()

    task(function).enqueue()
    task_finished.connect(receiver := note_language_async if is_async_receiver else note_language)
    try:
        run_jobs()
    finally:
        task_finished.disconnect(receiver)

    assert languages == ["fr"]


@pytest.mark.parametrize(("decorator", "options"), [(task, {"inline_signals": False}), (job, {})])
def test_job_and_task_with_the_option_off_see_nothing(settings, tenants_after_reset, decorator, options):
    settings.TASKS = {"default": {"BACKEND": OURS, "OPTIONS": options}}
    decorator(read_tenant).enqueue()

    assert run_jobs()[0].result.return_value == "nobody"


def test_option_applies_only_to_its_own_backend_and_to_no_builtin_job(settings, tenants_after_reset):
    other = {"BACKEND": OURS, "OPTIONS": {"inline_signals": False}}
    settings.TASKS = {"default": {"BACKEND": OURS}, "other": other}

    tasks = [task(read_tenant), task(backend="other")(read_tenant_async), outbox.deliver]

    assert [inline_signals.applies_to(each) for each in tasks] == [True, False, False]
