"""What marks a job as a Celery task, for the parts of the package that don't import Celery."""

#: The schema of a job that is a Celery task. Only Celery tasks accept this schema, and they accept no other.
SCHEMA = "backwave.celery/1"

#: The key of the tag that holds the task's id.
TAG = "celery"

#: The name of the job that sends the task of an entry of ``beat_schedule``.
BEAT_JOB = "backwave.celery_beat"

#: A task sent by ``beat_schedule`` carries the id of the job that sent it, in this Celery option and job tag.
SENDER_OPTION, SENDER_TAG = "backwave_sender", "celery-beat"

#: The header that passes the sending job's id on to the task's retries, as "SENDER_ID/TASK_ID".
SENDER_HEADER = "backwave_sent_by"

#: The error class stored for an attempt that ended with Celery's ``retry()``. It can't change, because
#: a task's retries are counted from the stored attempts that have this class. The real exception's class goes
#: into the message: "[path] text".
RETRY = "django_backwave.contrib.celery.history.TaskRetry"


def retry_message(text: str, path: str) -> str:
    """Return the stored message for a retry that was caused by an exception of the class ``path``."""
    return f"[{path}] {text}"


def displayed_error_class(class_path: str, message: str) -> str:
    """Return an attempt's error class for display: for a Celery retry, the class that caused the retry.

    ``store/reads/failures.py`` has the same rule in SQL.
    """
    path, bracket, _ = message.partition("]")
    return path[1:] if class_path == RETRY and bracket and path.startswith("[") else class_path
