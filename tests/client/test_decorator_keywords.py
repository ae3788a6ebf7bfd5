"""A keyword that a decorator takes for itself is accepted, and any other unknown keyword is not."""

import inspect
from datetime import timedelta
from functools import wraps

import pytest
from django.db import transaction

from django_backwave import GiveUp, JobState, Retry, Snooze, job
from django_backwave.client import registry
from django_backwave.exceptions import InvalidArguments
from django_backwave.models import Job
from django_backwave.testing import assert_enqueued, assert_not_enqueued, run_jobs

pytestmark = pytest.mark.django_db
TENANT_KEYWORD = "tenant"


@pytest.fixture(autouse=True)
def _own_registry(monkeypatch):
    monkeypatch.setattr(registry._registry, "_tasks", {})


def ship(order_id):
    return order_id


def popping_a_literal(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return dict(tenant=kwargs.pop("tenant", None), value=function(*args, **kwargs))  # noqa: C408

    return wrapper


def popping_a_global(function):
    @wraps(function)
    async def wrapper(*args, **kwargs):
        return {"tenant": kwargs.pop(TENANT_KEYWORD), "value": function(*args, **kwargs)}

    return wrapper


def popping(*names):
    def decorate(function):
        @wraps(function)
        def wrapper(*args, **kwargs):
            return {name: kwargs.pop(name) for name in names} | {"value": function(*args, **kwargs)}

        return wrapper

    return decorate


def with_a_parameter(function):
    @wraps(function)
    def wrapper(*args, tenant, **kwargs):
        return dict(tenant=tenant, value=function(*args, **kwargs))  # noqa: C408 - a literal would name it too

    return wrapper


DECORATED = {
    "literal": popping_a_literal(ship),
    "global": popping_a_global(ship),
    "closure": popping("tenant")(ship),
    "literal under another decorator": transaction.atomic(popping_a_literal(ship)),
    "parameter under another decorator": transaction.atomic(with_a_parameter(ship)),
}


@pytest.mark.parametrize("function", DECORATED.values(), ids=DECORATED)
def test_decorator_gets_its_keyword(function):
    job(function).enqueue(7, tenant="acme")

    assert [run.result.output for run in run_jobs()] == [{"tenant": "acme", "value": 7}]


@pytest.mark.parametrize(
    ("function", "kwargs"),
    [
        (DECORATED["literal"], {"tennant": "acme"}),
        (DECORATED["literal"], {"value": "a keyword of a call inside the wrapper"}),
        (popping("order_id")(ship), {"order_id": "given twice"}),
        (transaction.atomic(ship), {"tenant": "acme"}),
    ],
)
def test_keyword_that_no_decorator_takes_is_refused(function, kwargs):
    with pytest.raises(InvalidArguments, match="The arguments do not fit"):
        job(function).enqueue(7, **kwargs)


def test_assert_enqueued_compares_the_decorators_keyword():
    task = job(DECORATED["literal"])
    task.enqueue(7, tenant="acme")

    assert_enqueued(task, order_id=7, tenant="acme")
    assert_not_enqueued(task, 7, tenant="beta")
    assert_not_enqueued(task, 8)


def reading(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        kwargs.get("tenant")
        return function(*args, **kwargs)

    return wrapper


def reading_in_a_coroutine(function):
    @wraps(function)
    async def wrapper(*args, **kwargs):
        kwargs.get("tenant")
        return function(*args, **kwargs)

    return wrapper


def reading_bound_arguments(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        inspect.signature(function).bind(*args, **kwargs).arguments.get("tenant")
        return function(*args, **kwargs)

    return wrapper


def retrying_every_error(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        try:
            return function(*args, **kwargs)
        except Exception as error:
            raise Retry(1) from error

    return wrapper


def ship_in_a_step(context, order_id):
    return context.step("ship", ship, order_id)


@pytest.mark.parametrize(
    ("function", "options"),
    [
        (reading(ship), {}),
        (reading(ship), {"atomic": True}),
        (reading(ship_in_a_step), {"takes_context": True, "steps": ["ship"]}),
        (reading_in_a_coroutine(ship), {}),
        (reading_bound_arguments(ship), {}),
        (retrying_every_error(reading(ship)), {}),
    ],
)
def test_keyword_that_a_decorator_only_reads_puts_the_job_back(function, options):
    job(function, max_attempts=1, **options).enqueue(7, tenant="acme")

    assert [run.outcome for run in run_jobs(raise_errors=False)] == ["unroutable"]
    row = Job.objects.get()
    assert (row.state, row.failures) == (JobState.READY, 0)
    assert row.cause.endswith("got an unexpected keyword argument 'tenant'")


def ship_for_tenant(order_id, tenant):
    return tenant


def test_job_with_a_rejected_keyword_runs_once_the_handler_has_it(monkeypatch):
    result = job(reading(ship), name="ship", max_attempts=1).enqueue(7, tenant="acme")
    run_jobs(raise_errors=False)
    monkeypatch.setattr(registry._registry, "_tasks", {})
    job(reading(ship_for_tenant), name="ship")

    run_jobs(until=timedelta(minutes=5))

    assert Job.objects.get(pk=result.id).output == "acme"


def test_job_with_a_rejected_keyword_is_quarantined_after_the_grace(settings):
    settings.BACKWAVE = {"UNROUTABLE_GRACE": 10}
    job(reading(ship)).enqueue(7, tenant="acme")

    run_jobs(until=timedelta(minutes=5), raise_errors=False)

    assert Job.objects.get().state == JobState.QUARANTINED


def call_itself_with_tenant(order_id):
    call_itself_with_tenant(order_id, tenant="acme")


def auditing_with_a_wrong_keyword(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        tenant = kwargs.pop("tenant")
        function(*args, **kwargs)
        reading(function, tenant=tenant)

    return wrapper


def binding_for_another_function(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        tenant = kwargs.pop("tenant")
        function(*args, **kwargs)
        inspect.signature(reading).bind(function, tenant=tenant)

    return wrapper


def adding_a_wrong_keyword(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        kwargs["customer"] = kwargs.pop("tenant")
        return function(*args, **kwargs)

    return wrapper


@pytest.mark.parametrize(
    "function",
    [
        popping_a_literal(call_itself_with_tenant),
        auditing_with_a_wrong_keyword(ship),
        binding_for_another_function(ship),
        adding_a_wrong_keyword(ship),
    ],
    ids=["in the body", "after the body", "in a bind after the body", "from the decorator"],
)
def test_wrong_keyword_in_the_projects_own_call_is_a_failure(function):
    job(function, max_attempts=1).enqueue(7, tenant="acme")

    run_jobs(raise_errors=False)

    row = Job.objects.get()
    assert row.state == JobState.DEAD_LETTERED
    assert "unexpected keyword argument" in row.cause


def raising_after_a_call_without_the_keyword(function, error, *, is_chained):
    @wraps(function)
    def wrapper(*args, tenant=None, **kwargs):
        try:
            return function(*args, tenant=tenant, **kwargs)
        except TypeError as rejection:
            function(*args, **kwargs)
            raise error from (rejection if is_chained else None)

    return wrapper


@pytest.mark.parametrize(
    ("error", "is_chained", "outcome"),
    [
        (OSError("no answer"), False, "failed"),
        (GiveUp("no use"), True, "failed"),
        (Snooze(60), True, "snoozed"),
    ],
)
def test_decorator_that_handles_the_rejection_keeps_its_outcome(error, is_chained, outcome):
    handler = raising_after_a_call_without_the_keyword(ship, error, is_chained=is_chained)
    job(handler, max_attempts=1).enqueue(7, tenant="acme")

    assert [run.outcome for run in run_jobs(raise_errors=False)] == [outcome]
