"""Tells people how the jobs are doing. Nothing in the kernel or an add-on needs it.

``reads/`` gets the figures, ``findings.py`` and ``rules.py`` say what counts as stuck, and ``needs_attention.py``
and ``health.py`` apply that to pages and probes. ``why.py`` explains one job. ``doctor.py`` runs
``doctor_checks/``, and ``bridge_checks.py`` has its checks of RabbitMQ.
"""
