"""Enqueues, plain and prepared."""
