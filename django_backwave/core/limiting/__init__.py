"""Decides which jobs a limit lets start, and in which order (G15). Start at ``limits.py``."""
