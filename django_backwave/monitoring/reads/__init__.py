"""The queries that only monitoring needs. They write nothing, keep no lock, and are bounded.

Start at ``metrics.py`` for the numbers of a database, and at ``why.py`` for one job. Both use ``waits/``,
which has a module for each way in which a job can wait.
"""
