"""The process of ``backwave_consume``. Start at ``applier.py``."""
