"""Leases due jobs to a worker, and releases them if the worker never got the reply. Start at ``claim.py``."""
