"""A reader can copy the shop and leave its fault harness behind."""

import shutil
import subprocess
import sys

import pytest

from tests.integration.example.shop_process import ROOT, SHOP, shop_environment

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite")]

PLACE_ORDER = """
from django.core.management import call_command
from django.test import Client
from django_backwave.testing import run_jobs

call_command("migrate", verbosity=0)
client = Client(headers={"host": "localhost"})
client.post("/orders/", {"email": "ada@example.com", "item": "book", "quantity": 1, "token": "1" * 32})
run_jobs()
print(client.get("/").content)
"""


def test_shop_charges_an_order_without_the_harness(tmp_path):
    project = shutil.copytree(SHOP, tmp_path / "project", ignore=shutil.ignore_patterns("harness", "var"))
    for file in (project / "config/settings.py", project / "config/urls.py"):
        file.write_text("\n".join(line for line in file.read_text().splitlines() if '"harness' not in line))

    done = subprocess.run(
        [sys.executable, project / "manage.py", "shell", "-c", PLACE_ORDER],
        env=shop_environment(SHOP_FOLDER=str(tmp_path), PYTHONPATH=str(ROOT)),
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 0, done.stderr
    assert "receipt R-0001" in done.stdout
    assert "Make trouble" not in done.stdout
