"""What several pages use. Start at ``base.py``, which has the base class of all of them.

- Lists: ``changelist.py``, ``paging.py``, ``filters.py``, ``search.py`` and ``empty_list_hints.py``.
- Output: ``display.py``, ``links.py``, ``table.py`` and ``queue_table.py``.
- Forms: ``arguments.py`` and ``number_fields.py``.
- The site: ``used_features.py`` for its menu, and ``databases.py``, ``routing.py`` and ``unavailable.py``.
"""
