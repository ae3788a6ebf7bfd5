"""A Celery project on the broker backwave://."""
