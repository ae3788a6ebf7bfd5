"""`manage.py shop` opens, and closes cleanly. The tests of `--with` have the other ways to end."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.example.shop_process import (
    SHOP,
    RunningShop,
    is_listening,
    running_shop,
    shop_environment,
)
from tests.support.ports import free_port
from tests.support.processes import is_alive, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite")]


def test_shop_stops_cleanly_on_ctrl_c_and_can_restart(tmp_path: Path) -> None:
    folder = tmp_path / "a new folder, 100 %"

    with running_shop(folder) as shop:
        first = shop.password
        shop.press_ctrl_c()
        assert shop.wait() == 0, shop.said
        assert "action=worker_stopped" in shop.said, "the worker has stopped in order"
        assert "Traceback" not in shop.said
        assert not is_listening(shop.port)
        assert not is_alive(shop.worker_pid)

    with running_shop(folder) as shop:
        assert shop.password != first
        assert shop.count("auth_user") == 1


def test_new_shop_starts_with_sample_data_and_no_warnings(tmp_path: Path) -> None:
    with running_shop(tmp_path, empty=False) as shop:
        wait_until(lambda: shop.said.count("next=dead-lettered") == 3, what=lambda: shop.said)
        assert "WARNING" not in shop.said.partition("action=worker_started")[0]
        assert shop.count("django_backwave_job") > 40
        assert shop.count("django_backwave_tally") > 100
        assert "likely_mistake" not in shop.said

    check = [sys.executable, SHOP / "manage.py", "check", "--fail-level", "WARNING"]
    subprocess.run(check, env=shop_environment(SHOP_FOLDER=str(tmp_path)), check=True)


def test_shop_exits_with_a_hint_if_its_port_is_in_use(tmp_path: Path) -> None:
    port = free_port()
    with socket.create_server(("127.0.0.1", port)):
        shop = RunningShop(tmp_path, port=port)
        try:
            assert shop.wait() == 1
            assert f"Port {port} cannot be used" in shop.said
            assert "make shop PORT=" in shop.said
        finally:
            shop.close()
