"""Stores a call whose arguments are not plain JSON, and rebuilds it. docs/arguments.md has the rules."""
