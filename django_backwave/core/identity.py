"""Pickles of earlier releases name this path; the code is in ``django_backwave.core.keys``."""

from django_backwave.core.keys import Intent, OnConflict, Window

__all__ = ["Intent", "OnConflict", "Window"]
