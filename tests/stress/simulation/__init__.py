"""The simulator: virtual workers with the real driver on the real store functions, replayed from one seed.

One 64-bit seed fixes a run: the workload, the workers, the faults, and the order of everything. Time is
virtual, and so is the database's clock. Half of the seeds run on SQLite in memory, where each store call is
one step; half on PostgreSQL, where each statement is one, on connections that really wait for locks.
Handlers, threads and the network are simulated. MariaDB and MySQL are not: their locking is tested with real
transactions that race each other.

The faults are lost replies, outages, locked rows, frozen and killed workers, jumping clocks and misbehaving
handlers. After each commit, checks called *oracles* compare the whole database with its previous contents.
They check, for example, that only the holder of a live lease records an outcome. Schedules, `after=`, limits,
steps and sequences have oracles of their own. `make test-slow` breaks the system on purpose, to show that
the oracles notice.

A failed run prints its seed and the shortest list of faults that still causes the failure. `--keep` saves
that list in `plans/`, where the tests replay it.

    streams     random numbers addressed by what they are for
    clock       virtual time
    faults      which faults happen to whom, and the plan of a run
    workload    the jobs and what their handlers do
    database    SQLite in memory, or PostgreSQL: its clock, its connections, its contents
    world       the scheduler: events in virtual time, store calls step by step
    worker      a worker's process around the real driver; the host that starts it again
    people      clients, operators, strangers and supervisors
    oracles     what must hold after each commit, and at the end
                lease_oracles has those for leases that have run out
    steps       jobs with steps, and the senders of their events; step_oracles watches them
    parts       the jobs for which steps wait, and their oracle
    sequences   jobs that must run in order, and their oracle
    runs        a run from plan to result
    shrink      the smallest list of faults that still fails
    report      what to tell of it

`python -m tests.stress.simulation --help` says how to run it.
"""
