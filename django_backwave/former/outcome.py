"""Pickles of earlier releases name this path; the code is in ``django_backwave.client.receipts``."""

from django_backwave.client.receipts import Receipt, _copy

__all__ = ["Receipt", "_copy"]
