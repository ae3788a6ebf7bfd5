"""Runs the package's management commands in the test's own process."""

from io import StringIO

from django.core.management import call_command


def call_backwave_command(command, *arguments):
    out = StringIO()
    try:
        call_command(f"backwave_{command}", *arguments, stdout=out, stderr=out)
    except SystemExit as end:
        return end.code, out.getvalue()
    return 0, out.getvalue()
