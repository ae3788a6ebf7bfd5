"""The pages of jobs. Start at ``views.py``, which answers their requests.

- The list: ``list_cells.py``, ``state_counts.py``, ``index_choice.py``, and the filters of ``time_filters.py`` and ``wait_filters.py``.
- A job's page: ``detail_page.py``, with its parts ``attempts.py``, ``key_panel.py``, ``workflow_diagram.py`` and ``step_timeline.py``.
- Operations: ``operations.py``, the questions of ``confirm.py`` and ``outdated_generations.py``, ``bulk_operations.py`` for all
  that a list matches, and ``enqueue.py``.
- Who sees what: ``access.py`` and ``visibility.py``.
"""
