"""``manage.py shop``: prepare the database, and run ``backwave_worker --with runserver``."""

from __future__ import annotations

import os
import secrets
import socket
import sys
from pathlib import Path
from typing import Any

from django.conf import settings
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.core.management.base import CommandError, CommandParser
from django.db import connection

from django_backwave.management.arguments import int_parser
from django_backwave.management.base import EscapingCommand
from django_backwave.system import unsupported_python_reason
from harness import os_compat, sample_data
from harness.jobs import QUEUE_WITHOUT_WORKER

HOST = "127.0.0.1"

MANAGE_PY = Path(__file__).resolve().parents[3] / "manage.py"

#: Seconds that running handlers get at shutdown. Unfinished jobs run again at the next start.
SHUTDOWN_TIMEOUT = "2"


class Command(EscapingCommand):
    help = "Run the shop: a web server and one worker, on a database that stays for the next time."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--port",
            type=int_parser(1, 65535),
            default=8000,
            metavar="N",
            help=f"Where the web server listens on {HOST}. Default: 8000.",
        )
        parser.add_argument("--empty", action="store_true", help="Give a new database no sample data.")

    def handle(self, **options: Any) -> None:
        if refusal := unsupported_python_reason():
            raise CommandError(refusal)
        port = options["port"]
        _require_free_port(port)
        self._print("Preparing the database ...")
        settings.FOLDER.mkdir(parents=True, exist_ok=True)
        call_command("migrate", verbosity=0, interactive=False)
        if not options["empty"] and not get_user_model().objects.exists():
            sample_data.create_sample_data()
        self._print(_welcome_message(port, _reset_admin_password()))
        connection.close()
        worker = [
            "backwave_worker",
            "--exclude-queue",
            QUEUE_WITHOUT_WORKER,
            "--shutdown-timeout",
            SHUTDOWN_TIMEOUT,
        ]
        worker += ["--with", f"runserver --noreload {HOST}:{port}"]
        if "RABBITMQ" in settings.BACKWAVE:
            worker += ["--with", f"backwave_consume --declare --shutdown-timeout {SHUTDOWN_TIMEOUT}"]
        os.environ["DJANGO_RUNSERVER_HIDE_WARNING"] = "true"
        os_compat.exec_command([sys.executable, str(MANAGE_PY), *worker])

    def _print(self, text: str) -> None:
        self.stdout.write(text)
        self.stdout.flush()


def _reset_admin_password() -> str:
    """Make the admin's user, or give it a new password; return the password."""
    users = get_user_model()
    password = secrets.token_urlsafe(9)
    admin, _ = users.objects.get_or_create(username="admin")
    admin.is_active = admin.is_staff = admin.is_superuser = True
    admin.set_password(password)
    admin.save()
    return password


def _require_free_port(port: int) -> None:
    try:
        socket.create_server((HOST, port)).close()
    except OSError as error:
        why = str(error.strerror).partition(" (while")[0].rstrip(".")
        raise CommandError(
            f"Port {port} cannot be used: {why}. Choose another one: {os_compat.OTHER_PORT_HINT}"
        ) from error


def _welcome_message(port: int, password: str) -> str:
    database = connection.settings_dict["NAME"]
    if connection.vendor == "sqlite":
        database = os.path.relpath(database) if Path(database).is_relative_to(Path.cwd()) else database
    return f"""
  The shop     http://localhost:{port}/
  The admin    http://localhost:{port}/admin/
               user admin, password {password} (a new one at each start)

  Database     {database}

  Ctrl-C stops the web server and the worker. Orders and jobs are kept for the next time.
"""
