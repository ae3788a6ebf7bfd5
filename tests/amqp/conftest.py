"""The broker, and handlers that are forgotten after each test."""

from unittest import mock

import pytest

from tests.admin.conftest import superuser  # noqa: F401
from tests.amqp.rabbitmq_server import PROGRAM, RabbitMQServer
from tests.amqp.support import broker_errors, payments, with_and_without_batch  # noqa: F401
from tests.support.optional_programs import require_program


@pytest.fixture(scope="session")
def rabbitmq_node(tmp_path_factory):
    if PROGRAM is None:
        require_program("rabbitmq-server")
    node = RabbitMQServer(tmp_path_factory.mktemp("rabbit"))
    try:
        node.start()
        yield node
    finally:
        node.kill()


@pytest.fixture
def rabbit(rabbitmq_node):
    """The broker. Workers and consumers that the test starts find it."""
    rabbitmq_node.start()  # the test before may have failed while the node was down
    with mock.patch.dict("os.environ", BACKWAVE_TEST_RABBITMQ_PORT=str(rabbitmq_node.port)):
        yield rabbitmq_node
    rabbitmq_node.clear("payments", "shop.warehouse", "shop.payments")
