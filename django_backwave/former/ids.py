"""Migrations name this path; the code is in ``django_backwave.base.ids``."""

from django_backwave.base.ids import new_id

__all__ = ["new_id"]
