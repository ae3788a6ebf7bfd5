"""Metrics, health and progress over HTTP."""
