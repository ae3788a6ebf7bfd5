"""Trials in which the network loses packets: `make test-network`.

A proxy acknowledges packets itself, so it can't show what TCP does when nobody answers. Here the database and
each worker have a network namespace of their own, and nftables drops packets inside those.

`hosts` makes the namespaces, `servers` the databases, and `trials` has the tests.
`settings`, `models` and `jobs` are the project that the workers run.
"""
