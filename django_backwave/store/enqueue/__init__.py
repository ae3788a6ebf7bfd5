"""Inserts jobs in the caller's transaction (G1). Start at ``enqueue.py``."""

# Stored pickles import this class from this module.
from django_backwave.core.work import NewJob

__all__ = ["NewJob"]
