"""Reads which jobs wait, for what, and for how long. ``wait_verdicts.py`` decides what is too long."""
