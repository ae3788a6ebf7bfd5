"""Writes for steps: ``marks.py`` records them, ``events.py`` wakes jobs, ``operate.py`` is for operators."""
