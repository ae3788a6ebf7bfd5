"""Writes operators' changes to jobs, queues, names and limits. ``operations/`` validates their input."""
