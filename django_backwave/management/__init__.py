"""The management commands, in ``commands/``, and their helpers."""
