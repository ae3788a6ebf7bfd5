"""The steps between ``BackWaveBackend.enqueue()`` and the store.

- ``new_jobs.py`` validates a call and builds its ``NewJob``, and ``shard_choice.py`` chooses its shard.
- ``insert.py`` passes new jobs to the store, and builds their results. ``keyed.py`` does that for keys, and
  ``duplicate_warning.py`` warns if a key's existing job won't do the work.
- ``bulk.py`` is ``enqueue_many()``, and ``repeatable.py`` has the work of a ``PreparedEnqueue``.
- ``signal.py`` sends ``task_enqueued``.
"""
