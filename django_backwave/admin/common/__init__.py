"""Code shared by several admin pages. Start at ``base.py``, which has their base class.

- Lists: ``changelist.py``, ``paging.py``, ``filters.py``, ``search.py`` and ``empty_list_hints.py``.
- Output: ``display.py``, ``links.py``, ``table.py`` and ``queue_table.py``.
- Forms: ``arguments.py`` and ``number_fields.py``.
- The site: ``used_features.py`` for its menu, and ``databases.py``, ``routing.py`` and ``unavailable.py``.
"""
