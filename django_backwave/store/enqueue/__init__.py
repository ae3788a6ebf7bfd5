"""Inserts jobs in the caller's transaction (G1). Start at ``enqueue.py``."""

# Pickles of 0.1 and 0.2 name this class here.
from django_backwave.core.work import NewJob

__all__ = ["NewJob"]
