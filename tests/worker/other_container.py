"""Makes a worker seem to run in another container with this host's name: its process id is unused here."""

from unittest import mock

from tests.worker.support import UNUSED_PID, local_worker_name

mock.patch(
    "django_backwave.management.worker.builder.new_name", return_value=local_worker_name(UNUSED_PID)
).start()
