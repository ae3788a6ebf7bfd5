"""The broker, and handlers that are forgotten after each test."""

from unittest import mock

import pytest

from tests.admin.conftest import superuser  # noqa: F401
from tests.amqp.rabbitmq_server import PROGRAM, Rabbit
from tests.amqp.support import answers, payments  # noqa: F401
from tests.support.report import NEEDS_RABBITMQ


@pytest.fixture(scope="session")
def node(tmp_path_factory):
    if PROGRAM is None:
        pytest.skip(NEEDS_RABBITMQ)
    node = Rabbit(tmp_path_factory.mktemp("rabbit"))
    try:
        node.start()
        yield node
    finally:
        node.kill()


@pytest.fixture
def rabbit(node):
    """The broker. Workers and consumers that the test starts find it."""
    node.start()  # the test before may have failed while the node was down
    with mock.patch.dict("os.environ", BACKWAVE_TEST_RABBITMQ_PORT=str(node.port)):
        yield node
    node.clear("payments", "shop.warehouse", "shop.payments")
