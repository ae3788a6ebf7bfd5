"""A worker that imports this writes an entry at each start and end of a job."""

from django.dispatch import receiver
from django.tasks.signals import task_finished, task_started

from tests.app.models import Entry


@receiver([task_started, task_finished])
def record_signal_as_entry(task_result, **_):
    Entry.objects.create(key=f"{task_result.id} {task_result.status}")
