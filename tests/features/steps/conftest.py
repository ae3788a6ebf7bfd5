"""The fixtures of these tests."""

from tests.admin.conftest import superuser  # noqa: F401
from tests.features.steps.support import plain_workflow, workflow  # noqa: F401
