"""Hostile input and rows made by hand: whatever comes, a clear error or success, and a worker that lives.

Hypothesis draws the cases, which check these rules:

- Any sequence of workers' and operators' actions must leave each job in a legal state, with a history that
  matches that state.
- A handler must get the same arguments that were enqueued, or the enqueue must be refused with a clear error.
- Hostile input must never cause an error in the database driver, an HTTP 500 response or a broken
  transaction.
- Garbage in any column must not stop workers, the admin or the commands.

How many cases there are, and which, is decided in `cases.py`.
"""
