"""Confirms and runs the operations of ``operations.py``, and shows their results."""
