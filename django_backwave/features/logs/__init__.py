"""Jobs' logs: what a handler logs names its job, and is kept for the job's page. docs/progress.md has more.

- ``capture.py`` sees each record of a handler, and ``text.py`` turns it into a line of bounded text.
- ``attempt_log.py`` holds the lines of one attempt, and the thread in ``add_on.py`` writes them.
- ``store/`` has the writes, and ``reads.py`` serves the admin and ``result.log()``.
"""
