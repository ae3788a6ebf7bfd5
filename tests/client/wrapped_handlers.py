"""Handlers that are no plain module-level functions."""

from functools import wraps

from django_backwave import job


def with_gateway(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function("gateway", *args, **kwargs)

    return wrapper


def with_order(function):
    @wraps(function)
    def wrapper(order_id):
        return function(f"order {order_id}")

    return wrapper


@job
@with_gateway
def charge(gateway, order_id):
    return [gateway, order_id]


@job(key="refund:{order_id}")
@with_gateway
def refund(gateway, order_id): ...


@job
@with_order
def pack(order):
    return order


class Mailer:
    @staticmethod
    @job
    def send(to): ...

    def method(self): ...
