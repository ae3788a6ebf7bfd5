"""``ON_ENQUEUE``: headers that the enqueuing process sends along."""

from __future__ import annotations

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.utils import translation

from django_backwave import enqueue_many
from django_backwave.checks import check_settings
from django_backwave.client import hooks
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Job
from tests.api.handlers import echo, send_receipt
from tests.client import hooks as ours

HOOKS = "tests.client.hooks"


@pytest.fixture
def set_enqueue_hooks(settings):
    def use(*names):
        settings.BACKWAVE = {"ON_ENQUEUE": [f"{HOOKS}.{name}" for name in names]}

    return use


def stored_headers(result):
    return Job.objects.get(pk=result.id).headers


@pytest.mark.django_db
def test_on_enqueue_hooks_set_headers_from_the_task_and_the_callers_context(set_enqueue_hooks):
    set_enqueue_hooks("tenant", "language", "nothing")
    token = ours.TENANT.set("acme")
    try:
        with translation.override("de"):
            result = send_receipt.enqueue(7)
    finally:
        ours.TENANT.reset(token)

    assert stored_headers(result) == {"tenant": "acme", "language": "de", "job": "send-receipt"}


@pytest.mark.django_db
def test_later_hook_wins_when_two_set_the_same_header(set_enqueue_hooks):
    set_enqueue_hooks("tenant", "again")
    assert stored_headers(echo.enqueue()) == {"tenant": "again"}


@pytest.mark.django_db
def test_many_jobs_get_the_same_headers_and_each_hook_is_asked_once(set_enqueue_hooks, monkeypatch):
    set_enqueue_hooks("language")
    asked = []
    hooks._import_hooks.cache_clear()
    monkeypatch.setattr(ours, "language", lambda task: asked.append(task) or {"n": len(asked)})

    results = enqueue_many(echo, [((n,), {}) for n in range(3)])

    hooks._import_hooks.cache_clear()
    assert [stored_headers(result) for result in results] == [{"n": 1}] * 3
    assert asked == [echo]


@pytest.mark.django_db
def test_without_hooks_there_are_no_headers(set_enqueue_hooks):
    assert stored_headers(echo.enqueue()) is None
    set_enqueue_hooks("nothing")
    assert stored_headers(echo.enqueue()) is None


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("broken", "failed for tests.api.handlers.echo: LookupError: no tenant here. Nothing was enqueued."),
        ("no_dict", "must return a dict of headers or None, got ['tenant']"),
        ("no_json", "must return JSON, but gave: Unsupported type object"),
        ("long", "The headers of tests.api.handlers.echo are 5,0"),
    ],
)
def test_failing_hook_aborts_the_enqueue_and_is_named_in_the_error(set_enqueue_hooks, name, message):
    set_enqueue_hooks(name)

    for enqueue in (echo.enqueue, lambda: enqueue_many(echo, [((), {})])):
        with pytest.raises(InvalidJob) as caught:
            enqueue()
        assert f"{HOOKS}.{name}" in str(caught.value)
        assert message in str(caught.value)
    assert not Job.objects.exists()


@pytest.mark.parametrize("key", ["ON_ENQUEUE", "AROUND"])
@pytest.mark.parametrize(
    "value",
    [
        f"{HOOKS}.tenant",
        [f"{HOOKS}.NOT_CALLABLE"],
        [ours.tenant],
        {},
        [""],
    ],
)
def test_invalid_hook_paths_fail_the_system_check(settings, key, value):
    settings.BACKWAVE = {key: value}

    [error] = check_settings()
    assert error.id == "django_backwave.E002"
    assert error.msg.startswith(f"BACKWAVE[{key!r}] must be a list of dotted paths of callables")


@pytest.mark.django_db
@pytest.mark.parametrize("path", [f"{HOOKS}.gone", f"{HOOKS}.NOT_CALLABLE"])
def test_invalid_hook_paths_raise_improperly_configured_on_use(settings, path):
    settings.BACKWAVE = {"ON_ENQUEUE": [path], "AROUND": [path]}

    with pytest.raises(ImproperlyConfigured, match=path):
        echo.enqueue()
    with pytest.raises(ImproperlyConfigured, match=path):
        hooks.around_hooks()


def test_hooks_are_imported_once_and_follow_the_settings(settings):
    settings.BACKWAVE = {"AROUND": [f"{HOOKS}.outer"]}
    first = hooks.around_hooks()
    assert hooks.around_hooks() is first
    settings.BACKWAVE = {"AROUND": []}
    assert hooks.around_hooks() == ()
    settings.BACKWAVE = {"AROUND": [f"{HOOKS}.inner", f"{HOOKS}.outer"]}
    assert [hook.path for hook in hooks.around_hooks()] == [f"{HOOKS}.inner", f"{HOOKS}.outer"]
