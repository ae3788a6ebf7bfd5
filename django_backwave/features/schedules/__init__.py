"""Schedules: jobs that are enqueued at the times of a rule (G13). docs/schedules.md is the manual.

- ``declared.py`` has ``schedule()``, and ``definition.py`` checks one and builds the job of an occurrence.
  ``occurrence.py`` turns its time into the type that the handler asks for.
- ``crontab/`` reads rules, and ``decide.py``, which is pure, says which occurrences are owed.
- ``add_on.py`` gives a worker the thread of ``scheduler.py``, which looks at its ``due_schedules.py``.
  ``builds_in_progress.py`` notices a key function or a hook that hangs there.
- ``store/`` has all writes, and ``reads.py`` says how schedules are doing.
  ``beat_tasks.py`` finds the Celery tasks that their jobs have sent.

The public functions are in ``django_backwave.schedules``.
"""
