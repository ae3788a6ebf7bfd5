"""Job logs: a handler's log records name their job, and are stored for the job's page. See docs/progress.md.

- ``capture.py`` intercepts each record of a handler, and ``text.py`` formats it with a bounded length.
- ``attempt_log.py`` buffers the lines of one attempt, and the thread in ``add_on.py`` writes them.
- ``store/`` has the writes, and ``reads.py`` serves the admin and ``result.log()``.
"""
