"""Leases due jobs to a worker, and releases those of a claim whose reply was lost. Start at ``claim.py``."""
