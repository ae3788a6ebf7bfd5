"""Pickles of earlier releases name this path; the code is in ``django_backwave.client.notes``."""

from django_backwave.client.notes import Progress, Word

__all__ = ["Progress", "Word"]
