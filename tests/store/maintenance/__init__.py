"""Expiry, retention, and the correction of a wrong clock."""
