"""Stores a call whose arguments are not plain JSON, and rebuilds it. docs/handlers.md has the rules."""
