"""Trials in which the network loses packets: `make test-network`.

A proxy acknowledges packets itself, so it can't show what TCP does when nobody answers. Here the database and
each worker have a network namespace of their own, and nftables drops packets inside those.
That needs Linux, and either root or the right to make user namespaces.

Work must resume within 90 seconds in each of these cases, on PostgreSQL and on MariaDB:

- A worker's machine vanishes in the middle of an atomic job, whose row the next jobs need.
- A handler's connection dies while new ones work: before a query, after the server has acknowledged a query,
  or in the middle of an atomic job.

`hosts` makes the namespaces, `servers` the databases, and `trials` has the tests.
`settings`, `models` and `jobs` are the project that the workers run.
"""
