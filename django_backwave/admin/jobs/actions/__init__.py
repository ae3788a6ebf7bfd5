"""Confirms and runs the admin's operations, and shows their results. Start at ``logged_operation.py``."""
