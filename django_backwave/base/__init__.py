"""Small modules that the models and every layer above them may use.

They are about ``ids.py``, ``timestamps.py`` and ``durations.py``. ``why_messages.py`` has the sentences of
``why()``. ``internal_signals.py`` has the signals for ``contrib``, and ``task_receivers.py`` says whether
anybody receives Django's. ``admin_emails.py`` reads the setting ``ADMINS`` for alerts and their system check.
"""
