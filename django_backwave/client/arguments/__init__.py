"""Encodes and decodes job arguments that are not plain JSON, such as dates, enums and model instances.

docs/handlers.md has the rules.
"""
