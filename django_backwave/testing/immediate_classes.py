"""Lets the tests of a ``TestCase`` fail for their jobs' errors, while the immediate mode outlasts each test.

The pytest plugin imports this module, so it must not import Django.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest import TestCase

from django_backwave.testing.immediate_errors import raise_errors_of_active_modes


@contextmanager
def failing_for_job_errors(test_class: type | None) -> Iterator[None]:
    """Within a block, raise job errors after each test of a class, and after its set-up and tear-down."""
    with ExitStack() as stack:
        if test_class is not None and issubclass(test_class, TestCase):
            stack.enter_context(_replaced(test_class, "run", _run_with_final_check))
            # A cleanup also runs after a failed set-up, whose job errors would otherwise fail the next class.
            test_class.addClassCleanup(raise_errors_of_active_modes)
            # An error in setUpTestData, unlike one after setUpClass, makes Django roll the class's data back.
            if hasattr(test_class, "setUpTestData"):
                stack.enter_context(_replaced(test_class, "setUpTestData", _class_method_with_final_check))
        yield


#: Takes a test or None, and a class. Returns the method that was replaced, bound to them.
type _BindOriginal = Callable[[TestCase | None, type], Callable[..., Any]]


def _run_with_final_check(owner: type, original: _BindOriginal) -> Callable[..., Any]:
    def run(test: TestCase, *args: Any, **kwargs: Any) -> Any:
        test.addCleanup(raise_errors_of_active_modes)  # the first cleanup to be added runs last
        return original(test, type(test))(*args, **kwargs)

    return run


def _class_method_with_final_check(owner: type, original: _BindOriginal) -> Any:
    def call(test_class: type) -> None:
        original(None, test_class)()
        if test_class is owner:  # or else a subclass has called super(), and hasn't finished
            raise_errors_of_active_modes()

    return classmethod(call)


@contextmanager
def _replaced(owner: Any, name: str, make: Callable[[type, _BindOriginal], Any]) -> Iterator[None]:
    own = vars(owner).get(name)

    def original(test: TestCase | None, test_class: type) -> Any:
        # Ask super() each time, because a subclass may have put a mixin between this class and its bases.
        if own is None:
            return getattr(super(owner, test_class if test is None else test), name)
        return own.__get__(test, test_class)

    setattr(owner, name, make(owner, original))
    try:
        yield
    finally:
        if own is None:
            delattr(owner, name)
        else:
            setattr(owner, name, own)
