"""Reads which jobs wait, for what, and for how long."""
