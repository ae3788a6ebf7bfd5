"""Makes jobs wait for other jobs (G14).

A latch is a row for one parent and one child, and the child waits while any of its latches is shut. The
parent's flag ``Job.latching`` is BLOCKING while children wait for it, and MUST_UNBLOCK from its end until
their latches are open. A latch is *fresh* until its parent's flag is known to be set.

- ``add.py`` writes latches for an enqueue, a requeue and "run now".
- ``unblock.py`` opens latches in the transaction that writes a parent's outcome.
- ``sweep.py`` opens the latches that could not be opened in that transaction.
- ``queries.py`` has the queries that these modules share.
- ``pin_parents.py`` keeps the pruner from deleting the parents of an uncommitted child.
- ``stranded_children.py`` frees the children that a database with several writers has left waiting.
- ``find_shard.py`` finds a parent in another shard.
- ``descendants.py`` finds the cancelled jobs that must be requeued along with their parent.
- ``cancel_audit.py`` records whose cancel of a parent has cancelled a child.
- ``detach.py`` takes jobs that are about to be deleted out of their batches.
- ``generation_order.py`` has the latches that only order two generations of a key.

Lock order: keys, parents, children, latches. Workers skip whatever is locked. No enqueue or requeue locks a
running parent, because its worker must renew the lease. A transaction that opens a latch for a parent's
failure holds the parent's lock, so that a requeue of the parent finds all such latches.
"""
