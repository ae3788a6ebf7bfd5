"""A test runner for ``manage.py test`` that turns the immediate mode on for the whole suite."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from django.test.runner import DiscoverRunner, ParallelTestSuite
from django.test.utils import iter_test_cases  # type: ignore[attr-defined]

from django_backwave.testing.immediate import immediate_by_default
from django_backwave.testing.immediate_classes import failing_for_job_errors


class ImmediateJobsRunner(DiscoverRunner):
    """A ``TEST_RUNNER`` that runs all tests as under ``run_jobs_immediately()``, also with ``--parallel``.

    To combine it with another runner, list it first among the base classes of your own.

    Attributes:
        raise_job_errors: Set it to False in a subclass, and a handler's exception is only recorded.
    """

    raise_job_errors = True

    def run_suite(self, suite: Any, **kwargs: Any) -> Any:
        """Run the tests in the immediate mode. The migrations, whose jobs must not run, are over by now."""
        if isinstance(suite, ParallelTestSuite):
            # A spawned process inherits no patches, but gets this attribute with each class of tests.
            suite.runner_class = partial(_SubsuiteRunner, suite.runner_class, self.raise_job_errors)  # type: ignore[assignment]
            return super().run_suite(suite, **kwargs)
        with _immediate_mode_for(suite, self.raise_job_errors):
            return super().run_suite(suite, **kwargs)


class _SubsuiteRunner:
    """Wraps the runner that a process of ``--parallel`` uses, which may be the project's own."""

    def __init__(self, runner_class: Any, raise_errors: bool, **options: Any) -> None:
        self._runner, self._raise_errors = runner_class(**options), raise_errors

    def run(self, subsuite: Any) -> Any:
        with _immediate_mode_for(subsuite, self._raise_errors):
            return self._runner.run(subsuite)


@contextmanager
def _immediate_mode_for(suite: Any, raise_errors: bool) -> Iterator[None]:
    with immediate_by_default(raise_errors=raise_errors), ExitStack() as stack:
        for test_class in {type(test) for test in iter_test_cases(suite)}:
            stack.enter_context(failing_for_job_errors(test_class))
        yield
