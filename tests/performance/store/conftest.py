"""The fixtures of these tests."""

from tests.support.query_plans import planner_settings  # noqa: F401 - a fixture
