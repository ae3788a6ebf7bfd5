"""Encodes and decodes the values that jobs store.

``payload.py`` handles plain JSON and the limits on size. The other modules add what is not plain JSON, such
as dates, enums, model instances and secrets. docs/handlers.md has the rules.
"""
