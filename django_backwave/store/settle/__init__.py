"""Writes the outcomes of attempts through the fence. Start at ``settle.py``."""
