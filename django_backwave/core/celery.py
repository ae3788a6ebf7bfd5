"""What marks a job as a Celery task, for the parts of the package that don't import Celery."""

#: The schema of such a job. No other handler takes it, and a Celery task takes no other job.
SCHEMA = "backwave.celery/1"

#: The key of the tag that holds the task's id.
TAG = "celery"
