"""The admin pages for jobs. Start at ``views.py``, which has the ModelAdmin and its actions.

- ``changelist/`` has the list of jobs, and ``detail/`` the page of one job.
- ``operations.py`` defines the operations, and ``operation_forms.py`` parses their options. ``actions/``
  confirms and runs them.
- ``enqueue.py`` is the page that enqueues a job.
- Permissions: ``access.py`` and ``hidden_jobs.py``.
- Several databases: ``shard_redirect.py``.
"""
