"""A worker's first line says which database it uses, and never shows a password."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from django.core.management import call_command
from django.db import connection

from django_backwave.worker.database import description


@pytest.mark.django_db(transaction=True)
def test_the_start_line_ends_with_the_name_and_host_of_the_database(caplog):
    caplog.set_level("INFO", "django_backwave")

    call_command("backwave_worker", "--drain")

    [line] = (each for each in caplog.messages if "action=worker_started" in each)
    name = str(connection.settings_dict["NAME"]).partition("?")[0]
    assert f" excluded=none database_name={name} database_host=" in line


@pytest.mark.django_db(transaction=True)
def test_the_start_line_quotes_a_name_with_a_space_once(caplog, monkeypatch):
    caplog.set_level("INFO", "django_backwave")
    settings = {"NAME": Path("/my shop/db.sqlite3"), "OPTIONS": {}}
    monkeypatch.setattr(
        description, "connections", {"default": SimpleNamespace(settings_dict=settings, vendor="sqlite")}
    )

    call_command("backwave_worker", "--drain")

    assert ' database_name="/my shop/db.sqlite3" database_host=-' in caplog.text


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ({"NAME": "shop", "HOST": "db.example.com", "PASSWORD": "s3cret"}, ("shop", "db.example.com")),
        ({"NAME": Path("/my shop/db.sqlite3")}, ("/my shop/db.sqlite3", "-")),
        ({"NAME": "file:shop.db?key=s3cret"}, ("file:shop.db", "-")),
        ({"NAME": "shop", "HOST": "ana:s3/c@ret@db"}, ("shop", "db")),
        ({"NAME": "postgres://ana:s3cret@db/shop"}, ("db/shop", "-")),
        ({"NAME": "dbname=shop password=s3cret"}, ("dbname=shop", "-")),
        ({"OPTIONS": {"service": "shop", "host": "db", "password": "s3cret"}}, ("service:shop", "db")),
    ],
)
def test_a_database_is_described_without_its_password(monkeypatch, given, shown):
    settings = {"NAME": "", "HOST": "", "OPTIONS": {}} | given
    monkeypatch.setattr(
        description, "connections", {"default": SimpleNamespace(settings_dict=settings, vendor="postgresql")}
    )

    assert description.describe_database("default") == shown
