"""Pickles of earlier releases name this path; the code is in ``django_backwave.client.prepared``."""

from django_backwave.client.prepared import PreparedEnqueue

__all__ = ["PreparedEnqueue"]
