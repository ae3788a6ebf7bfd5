"""What several pages use. Start at ``base.py``, which has the base class of all of them.

- Lists: ``changelist.py``, ``paging.py``, ``filters.py``, ``search.py`` and ``hints.py``.
- Output: ``display.py``, ``links.py``, ``table.py`` and ``queue_table.py``.
- Forms: ``arguments.py`` and ``numbers.py``.
- The site: ``features.py`` for its menu, and ``databases.py``, ``routing.py`` and ``unavailable.py``.
"""
