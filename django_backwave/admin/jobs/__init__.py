"""The admin pages for jobs. Start at ``views.py``, which has the ModelAdmin and its actions.

- The list: ``list_cells.py``, ``state_counts.py``, ``index_choice.py``, ``time_filters.py`` and
  ``wait_filters.py``.
- The detail page: ``detail_page.py``, with its sections in ``attempts.py``, ``tracebacks.py``,
  ``key_panel.py``, ``workflow_diagram.py`` and ``step_timeline.py``.
- Operations: ``operations.py`` defines them, ``operation_forms.py`` parses their options,
  ``logged_operation.py`` runs them, and ``operation_messages.py`` shows their results. Their confirmation
  page is in ``confirm.py`` and ``outdated_generations.py``.
- Operations with a page of their own: ``bulk_operations.py`` (for all jobs that match the filters) and
  ``enqueue.py``.
- Permissions: ``access.py`` and ``hidden_jobs.py``.
- Several databases: ``shard_redirect.py``.
"""
