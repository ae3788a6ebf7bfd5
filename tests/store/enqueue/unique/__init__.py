"""Enqueues with keys."""
