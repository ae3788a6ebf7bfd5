"""Reasons for skips that several modules share."""

NEEDS_NEW_CELERY = "needs Celery 5.7"
