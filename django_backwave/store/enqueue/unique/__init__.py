"""Enqueues jobs that have a key, so that each piece of work has one job."""
