"""The writes while a job runs: lease renewals, and the marks of steps, ``once()`` and Celery tasks."""
