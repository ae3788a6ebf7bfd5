"""Locks, notifications, cursors and compiled statements."""
