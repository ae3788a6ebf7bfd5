"""Keeps new pickles readable for earlier releases, which may run beside this one during a deploy."""

from collections.abc import Callable


def pickled_as[T](module: str) -> Callable[[T], T]:
    """Make pickles name a class or function by the module that it had in release 0.1."""

    def rename(thing: T) -> T:
        thing.__module__ = f"django_backwave.{module}"
        return thing

    return rename
