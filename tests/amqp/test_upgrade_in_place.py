"""A consumer keeps handling messages while `pip install --upgrade` replaces the package's files."""

import pytest

from tests.amqp.support import WITH_BROKER, payment_message
from tests.worker.upgrade_in_place import ProjectWithPackageCopy

pytestmark = [*WITH_BROKER, pytest.mark.only_on("postgres")]

HANDLER = f"""
from django_backwave.amqp import on_message
from {ProjectWithPackageCopy.__module__} import use_lazily_imported_features


@on_message("payments")
def book(message):
    print("handled by", use_lazily_imported_features())
"""


def test_a_consumer_handles_messages_after_the_package_was_removed(rabbit, tmp_path):
    project = ProjectWithPackageCopy(tmp_path)
    project.write("shop/jobs.py", HANDLER)
    with (tmp_path / "config/settings.py").open("a") as settings:
        settings.write(f"BACKWAVE['RABBITMQ'] = {{'HOST': '127.0.0.1', 'PORT': {rabbit.port}}}")

    with project.manage("backwave_consume", "--skip-checks", "--declare") as process:
        process.wait_for("action=consuming")
        project.remove_package()
        rabbit.put("payments", [payment_message(1)])

        process.wait_for(f"handled by {project.package}")
