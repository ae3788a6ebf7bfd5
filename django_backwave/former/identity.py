"""Pickles of earlier releases name this path; the code is in ``django_backwave.client.keys``."""

from django_backwave.client.keys import FixedKey, KeyFormat, KeyFunction

__all__ = ["FixedKey", "KeyFormat", "KeyFunction"]
