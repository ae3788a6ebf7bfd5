"""What marks a job as a Celery task, for the parts of the package that don't import Celery."""

#: The schema of a job that is a Celery task. Only Celery tasks accept this schema, and they accept no other.
SCHEMA = "backwave.celery/1"

#: The key of the tag that holds the task's id.
TAG = "celery"

#: The name of the job that sends the task of an entry of ``beat_schedule``.
BEAT_JOB = "backwave.celery_beat"

#: The Celery option and the tag key with which a beat task carries the id of the job that sent it.
SENDER_OPTION, SENDER_TAG = "backwave_sender", "celery-beat"

#: The header that passes the sending job's id on to the task's retries, as "SENDER_ID/TASK_ID".
SENDER_HEADER = "backwave_sent_by"

#: The error class of an attempt that ended with ``retry()``. Workers of 0.3.0 count retries by it, so the
#: class of the task's own exception is stored in the message: "[path] text".
RETRY = "django_backwave.contrib.celery.history.TaskRetry"


def retry_message(text: str, path: str) -> str:
    """Return the stored message for a retry that was caused by an exception of the class ``path``."""
    return f"[{path}] {text}"


def error_path(class_path: str, message: str) -> str:
    """Return the error class to display. ``store/reads/failures.py`` has the same rule in SQL."""
    path, bracket, _ = message.partition("]")
    return path[1:] if class_path == RETRY and bracket and path.startswith("[") else class_path
