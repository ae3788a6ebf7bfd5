"""The management commands, in ``commands/``, and their helpers.

``worker/`` and ``manifest/`` have the work of those two commands, and ``status.py`` that of
``backwave_status``. The other modules serve several commands. Start at ``base.py``.
"""
