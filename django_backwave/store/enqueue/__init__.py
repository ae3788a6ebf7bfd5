"""Inserts jobs in the caller's transaction (G1). Start at ``enqueue.py``."""

# Pickles from versions 0.1 and 0.2 import this class from this module.
from django_backwave.core.work import NewJob

__all__ = ["NewJob"]
