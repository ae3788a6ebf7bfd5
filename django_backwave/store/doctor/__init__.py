"""The doctor: reads that tell whether a database keeps what the package promises. Nothing here writes.

``examine`` runs all checks and returns ``results``. The checks are in ``rows`` (single jobs and their
history), ``backlog`` (ready jobs), ``latches`` (waiting ones), ``server`` and ``schema``.
"""

from django_backwave.store.doctor.examine import examine
from django_backwave.store.doctor.results import Limits, Result, Severity

__all__ = ["Limits", "Result", "Severity", "examine"]
