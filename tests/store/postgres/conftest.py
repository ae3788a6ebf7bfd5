"""The fixtures of these tests."""

from tests.support.query_plans import no_vacuum  # noqa: F401 - a fixture
