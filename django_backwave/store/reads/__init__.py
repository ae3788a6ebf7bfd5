"""Reads for people: they write nothing and keep no lock."""
