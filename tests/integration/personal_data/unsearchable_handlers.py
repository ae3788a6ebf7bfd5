"""Handlers in whose annotations the search for `Secret` raises. This module doesn't import that class."""

from dataclasses import dataclass
from functools import wraps

from django_backwave import job


@dataclass
class Counted:
    """An unhashable decorator that hides its function."""

    function: object
    calls: int = 0

    def __post_init__(self):
        for name in ("__module__", "__name__", "__qualname__"):
            setattr(self, name, getattr(self.function, name))

    def __call__(self, *args, **kwargs):
        self.calls += 1
        return self.function(*args, **kwargs)


def forwarding(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@dataclass
class Address:
    city: object


@job(types=[Address])
@forwarding
@Counted
def behind_dataclass(value):
    return repr(value)


class FieldRegistry(type):
    def __getattr__(cls, name):
        raise KeyError(name)


class Row(metaclass=FieldRegistry): ...


@job
def with_raising_annotation(value: Row, label: str = ""):
    return repr(value)
