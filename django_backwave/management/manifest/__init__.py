"""The work of ``backwave_manifest``: it records what stored jobs rely on. Start at ``jobs.py``."""
