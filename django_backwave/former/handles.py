"""Pickles of earlier releases name this path; the code is in ``django_backwave.client.handles``."""

from django_backwave.client.handles import JobHandle

__all__ = ["JobHandle"]
