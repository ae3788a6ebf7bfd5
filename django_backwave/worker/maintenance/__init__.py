"""The worker's periodic tasks, sweep and prune. Start at ``maintenance.py``."""
