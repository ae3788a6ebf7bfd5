"""Chaos on real processes: workers and clients under faults, and afterwards a checker that compares.

    python -m tests.stress.chaos --database postgres --seconds 60 --seed 7

This is the test: every kind of fault against all guarantees, by way of the package's internals.
`example_project/harness/chaos.py` is a demonstration of atomic jobs alone. New faults and checks belong here.

Six worker processes run jobs under two-second leases, while clients enqueue and roll back. A fault happens
about once per second: a process is killed or frozen, an operator changes a job, PostgreSQL crashes or runs
out of connections, or the network loses a COMMIT or its reply. At the end, the checker reads the journals and
the database, and verifies that every guarantee was kept. The same seed gives the same faults, but the timing
of real processes differs from run to run.

On PostgreSQL, some faults close no connection. A worker freezes, or all its requests or all its replies are
lost, while its atomic job holds a row that many other jobs need. Such a fault lasts until other workers have
taken over its jobs and have changed that row. The database is frozen too, and afterwards every worker must do
jobs again. Other clients sometimes take all of the pooler's free connections. The run prints how soon work
went on, and fails if that took more than 20 seconds, or up to 90 on a busy machine.

`run` puts a run together, `stage` has the database, `fleet` the workers and clients, `monkey` the faults.
`watch` sees how soon work goes on after those that close nothing.
The first worker gets its connections from `pooler`, which has too few.
`client` and `handlers` run in processes of their own and write `journals`; `evidence` collects what all of
them left behind, `checker` says what must not be, and `figures` what there was. `soak` is a long run without
faults, which looks at memory and connections. `orders` has the same faults for steps.
"""
