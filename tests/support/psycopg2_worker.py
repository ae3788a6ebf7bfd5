"""Runs a worker in which Django uses psycopg2, because psycopg 3 is hidden."""

import sys
from contextlib import contextmanager

from tests.support.databases import child_environment
from tests.support.optional_programs import require_module
from tests.support.processes import Process

_SCRIPT = """
import sys
sys.modules["psycopg"] = None
from django.core.management import execute_from_command_line
execute_from_command_line()
"""


@contextmanager
def psycopg2_worker(*arguments, **environment):
    """Run such a worker for the time of the block."""
    require_module("psycopg2")
    command = [sys.executable, "-c", _SCRIPT, "backwave_worker", *arguments]
    process = Process(command, child_environment() | environment)
    try:
        process.wait_for("action=worker_started")
        yield process
    finally:
        process.end()
