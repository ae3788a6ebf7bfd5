"""The doctor's checks: read-only queries that verify the package's invariants in a database.

``run_checks.py`` orders the checks and runs them under a timeout, and ``results.py`` defines their result.
The checks are in ``rows`` (single jobs and their history), ``limits``, ``steps``, ``orphans``, ``workers``,
``encryption_keys``, ``future_timestamps``, ``server``, ``cluster_writers``, ``schema`` and ``tenant_tables``.
``monitoring/doctor/diagnosis.py`` adds the checks for stuck work.
"""

from django_backwave.monitoring.doctor.results import CheckLimits, CheckResult, Severity

__all__ = ["CheckLimits", "CheckResult", "Severity"]
