"""The kernel's writes, transactions and locks, arranged by a job's lifecycle.

No other layer of the kernel writes rows. An add-on that writes has a folder named "store" of its own.

Each state transition has one function, which workers, the admin, commands and tests all call. Every function
takes ``using``, a database alias. A function that depends on the time also takes ``now``: None for the
database's own clock (G10), or a virtual time for tests.

- Enqueue: ``store/enqueue/`` inserts jobs in the caller's transaction, and ``store/enqueue/unique/`` handles
  keys.
- Wait: ``store/latches/``, ``store/sequences/`` and ``store/limits/`` hold jobs back for their parents,
  their sequence or a limit.
- Claim: ``store/claim/`` leases due jobs to a worker.
- Run: ``store/running/`` renews leases, and records steps and ``once()`` blocks.
- Settle: ``store/settle/`` writes outcomes through ``store/fence.py``.
- Afterwards: ``store/maintenance/`` ends expired leases and jobs, and deletes old rows.
- At any time: ``store/operate/`` has operators' writes, such as cancel and requeue, and ``store/reads/`` has
  read-only queries.

The stages share the records and queries in ``store/common/``. ``store/database/`` has what differs between
databases, such as locks, clocks and errors.
"""
