"""The fixtures of these tests."""

from tests.admin.conftest import superuser  # noqa: F401
from tests.monitoring.conftest import fresh_caches  # noqa: F401
