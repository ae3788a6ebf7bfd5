"""The worker's periodic tasks, such as the sweep and the prune. Start at ``tasks.py``."""
