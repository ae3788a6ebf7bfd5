"""Reads for people: no writes, no locks."""
