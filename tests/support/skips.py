"""Reasons for skips that several modules share."""
