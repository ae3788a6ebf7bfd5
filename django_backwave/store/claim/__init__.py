"""Leases due jobs to a worker, and releases the leases of a lost claim reply. Start at ``claim.py``."""
