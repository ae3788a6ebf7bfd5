"""The stock job of docs/failures.md, and jobs that tell a trial which connection is theirs."""

import sys
from pathlib import Path

from django.db import connection
from django.db.models import F

from django_backwave import Backoff, job
from tests.stress.network.models import Stock
from tests.support.processes import wait_until

QUICK = Backoff(base=1, cap=1)

PORT = {
    "postgresql": "SELECT inet_client_port()",
    "mysql": "SELECT SUBSTRING_INDEX(host, ':', -1) FROM information_schema.processlist"
    " WHERE id = CONNECTION_ID()",
}


@job(atomic=True, backoff=QUICK)
def take_from_stock(item, quantity):
    Stock.objects.filter(item=item).update(pieces=F("pieces") - quantity)


@job
def send_mail():
    pass


@job(max_attempts=1)
def take_one_and_close():
    """Use up a port, whichever driver could reset the session."""
    Stock.objects.update(pieces=F("pieces") - 1)
    connection.close()


@job(backoff=QUICK)
def empty_stock(gate):
    _print_port_and_wait_for_file(gate)
    Stock.objects.update(pieces=0)


@job(atomic=True, backoff=QUICK)
def take_slowly(gate):
    Stock.objects.update(pieces=F("pieces") - 1)
    _print_port_and_wait_for_file(gate)


@job(max_attempts=1)
def import_stock():
    """Send far more than the sockets' buffers hold."""
    with connection.cursor() as cursor, cursor.copy("COPY network_stock (item, pieces) FROM STDIN") as copy:
        copy.write_row(("coffee", 1))
        for number in range(1_000_000):
            copy.write_row((f"item {number}", 1))


def _print_port_and_wait_for_file(gate):
    with connection.cursor() as cursor:
        cursor.execute(PORT[connection.vendor])
        sys.stderr.write(f"at the gate with port {cursor.fetchone()[0]}\n")
    wait_until(Path(gate).exists)
