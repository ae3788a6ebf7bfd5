"""Writes the ``marks.py`` of steps and their ``events.py``. ``operate.py`` sends an operator's event."""
