"""The doctor: read-only queries that verify the package's invariants in a database.

Start at ``diagnosis.py``. ``run_checks.py`` orders the checks and runs them under a timeout, and
``results.py`` defines their result. Each other module has the checks of one subject.
"""

from django_backwave.monitoring.doctor.results import CheckLimits, CheckResult, Severity

__all__ = ["CheckLimits", "CheckResult", "Severity"]
