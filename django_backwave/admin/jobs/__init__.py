"""The admin pages for jobs. Start at ``views.py``, which has the ModelAdmin.

- The list: ``list_cells.py``, ``state_counts.py``, ``index_choice.py``, ``time_filters.py`` and
  ``wait_filters.py``.
- The detail page: ``detail_page.py``, with its sections in ``attempts.py``, ``tracebacks.py``,
  ``key_panel.py``, ``workflow_diagram.py`` and ``step_timeline.py``.
- Operations: ``operations.py``, ``bulk_operations.py`` (for all jobs that match the filters) and
  ``enqueue.py``. Their confirmation page is in ``confirm.py`` and ``outdated_generations.py``.
- Permissions: ``access.py`` and ``hidden_jobs.py``.
- Several databases: ``shard_redirect.py``.
"""
