"""A keyword that a decorator takes for itself is accepted, and any other unknown keyword is not."""

from functools import wraps

import pytest
from django.db import transaction

from django_backwave import job
from django_backwave.client import registry
from django_backwave.exceptions import InvalidArguments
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
