"""The writes of steps: ``marks.py`` records them, ``events.py`` wakes jobs, ``operate.py`` is for people."""
