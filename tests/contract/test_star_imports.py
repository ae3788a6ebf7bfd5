"""A star import binds no name that 0.6.0 lacked, because that could replace a project's own."""

import pytest

from tests.support.public_names import NOT_IN_ALL


@pytest.mark.parametrize(
    ("module", "name"),
    [(module, name) for module, names in NOT_IN_ALL.items() for name in names],
)
def test_star_import_keeps_a_name_of_the_project(module, name):
    namespace = {name: "the project's own"}

    exec(f"from {module} import *", namespace)  # noqa: S102

    assert namespace[name] == "the project's own"
