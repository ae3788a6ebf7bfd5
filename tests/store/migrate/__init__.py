"""Migrations on a database that is in use."""
