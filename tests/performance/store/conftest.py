"""The fixtures of these tests."""

from tests.support.query_plans import planner  # noqa: F401 - a fixture
