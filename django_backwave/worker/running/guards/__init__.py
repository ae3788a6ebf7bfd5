"""Refuses, contains or explains what a handler does wrong."""
