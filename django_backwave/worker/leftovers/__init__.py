"""Keeps the state that one job leaves in its process from failing later jobs.

Only unusable state is repaired, because a handler may replace a stream or change the directory on purpose.
Workers, runners and consumers use these modules. ``run_jobs()`` does not, as the process is the test's.
"""
