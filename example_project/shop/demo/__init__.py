"""Helpers for `manage.py demo`: worker processes, console output and the final report."""
