"""The doctor's own checks: reads that tell whether a database keeps what the package promises.

``examine`` has their order and their bounds. They are in ``rows`` (single jobs and their history),
``limits``, ``steps``, ``orphans``, ``future``, ``workers``, ``server``, ``writers`` and ``schema``.
``monitoring/doctor.py`` adds what is stuck.
"""

from django_backwave.monitoring.doctor_checks.results import Limits, Result, Severity

__all__ = ["Limits", "Result", "Severity"]
