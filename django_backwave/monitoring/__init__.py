"""Judges the store's figures: what needs attention, and whether a health check passes."""
