"""The path from which copies of 1.1.0's example project import their commands' base class."""

from django_backwave.management.base import EscapingCommand

__all__ = ["EscapingCommand"]
