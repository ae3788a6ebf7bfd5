"""What handlers get of the context in which their worker was started.

Tests with real workers are in tests/integration/job_environment.
"""

import decimal
from contextvars import Context, ContextVar

import pytest
from django.urls import get_script_prefix
from django.utils import translation
from django.utils.functional import SimpleLazyObject

from django_backwave import job
from django_backwave.testing import run_jobs
from django_backwave.worker.project.startup_context import StartupContext

pytestmark = pytest.mark.repeat_on("postgres", "mysql")

tenant = ContextVar("tenant", default=None)


@job
def report_and_change_context():
    amount = decimal.Decimal("2.665").quantize(decimal.Decimal("0.01"))
    decimal.getcontext().rounding = decimal.ROUND_DOWN
    return [amount, get_script_prefix(), tenant.get(), translation.get_language()]


@pytest.mark.django_db
def test_handlers_get_decimal_context_and_script_prefix_but_no_request_state(settings):
    settings.FORCE_SCRIPT_NAME = "/shop"
    results = [report_and_change_context.enqueue() for _ in range(2)]
    token = tenant.set("acme")
    with decimal.localcontext(rounding=decimal.ROUND_HALF_UP), translation.override("de"):
        run_jobs()
    tenant.reset(token)

    for result in results:
        result.refresh()
        assert result.output == ["2.67", "/shop/", None, settings.LANGUAGE_CODE]


@pytest.mark.django_db
@pytest.mark.parametrize("precision", [28, 12], ids=["untouched", "with another option"])
def test_changed_decimal_default_context_applies_to_handlers(monkeypatch, precision):
    result = report_and_change_context.enqueue()
    with decimal.localcontext(prec=precision):
        monkeypatch.setattr(decimal.DefaultContext, "rounding", decimal.ROUND_HALF_UP)
        run_jobs()

    result.refresh()
    assert result.output[0] == "2.67"


@pytest.mark.parametrize(
    ("value", "is_passed_on"),
    [("acme", True), ((1, frozenset({2.0})), True), ((1, []), False), ({}, False), (object(), False)],
)
def test_only_immutable_context_variables_are_passed_to_jobs(value, is_passed_on):
    assert (context_value_in_job(value) is value) is is_passed_on


def test_a_lazy_value_is_not_evaluated():
    assert context_value_in_job(SimpleLazyObject(pytest.fail)) is None


def context_value_in_job(value):
    at_startup = Context()
    at_startup.run(tenant.set, value)
    return at_startup.run(StartupContext.capture, owns_process=True).copy_for_job(Context()).get(tenant)
