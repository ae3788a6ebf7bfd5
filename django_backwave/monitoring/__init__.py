"""Reports on the state of jobs and workers. Neither the kernel nor an add-on depends on this package.

- ``reads/`` queries the metrics. ``findings.py`` and ``rules.py`` define what counts as stuck.
- ``needs_attention.py`` applies the rules for the admin's pages, and ``health.py`` for the health check.
- ``why.py`` explains why one job doesn't run.
- ``doctor/`` has the checks of ``backwave_doctor``.
"""
