"""The pages of jobs. Start at ``views.py``, which answers their requests.

- The list: ``rows.py``, ``counts.py``, ``walks.py``, and the filters of ``times.py`` and ``waits.py``.
- A job's page: ``page.py``, with its parts ``attempts.py``, ``keyed.py``, ``latches.py`` and ``steps.py``.
- Operations: ``operations.py``, the questions of ``confirm.py`` and ``outdated.py``, ``matching.py`` for all
  that a list matches, and ``enqueue.py``.
- Who sees what: ``access.py`` and ``visibility.py``.
"""
