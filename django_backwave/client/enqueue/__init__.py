"""The steps between ``BackWaveBackend.enqueue()`` and the store.

- ``new_jobs.py`` validates a call and builds its ``NewJob``.
- ``insert.py`` passes new jobs to the store, and builds their results. ``keyed.py`` does that for keys.
- ``bulk.py`` is ``enqueue_many()``, and ``repeatable.py`` has the work of a ``PreparedEnqueue``.
- ``signal.py`` sends ``task_enqueued``.
"""
