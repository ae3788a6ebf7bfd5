"""The fixtures of these tests."""

from tests.support.query_plans import no_autovacuum  # noqa: F401 - a fixture
