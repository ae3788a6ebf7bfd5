"""Inserts jobs in the caller's transaction (G1). Start at ``enqueue.py``."""
