"""Jobs that come after others (G14).

A latch is a row for one parent and one child, and the child waits while any of its latches is shut. The
parent's flag ``Job.latching`` is BLOCKING while children wait for it, and MUST_UNBLOCK from its end until
their latches are open. A latch is fresh until its parent's flag is known to be set.

``shut`` is the callers' side: enqueue, requeue and run now. ``unblock`` opens latches in the transaction of
a parent's outcome, and ``sweep`` does what could not be done then. ``rows`` has the queries that they share,
and ``pins`` keeps the pruner from deleting the parents of an uncommitted child. ``stranded`` frees the
children that a database with several writers has left waiting. ``elsewhere`` finds a parent in another shard,
and ``descendants`` the jobs that must come back when a parent is requeued. ``order`` has the latches
between two generations of a key, which make no parents.

Lock order: keys, parents, children, latches. Workers skip whatever is locked, and no enqueue or requeue locks
a running parent, because its worker must renew it. Whoever opens a latch for a failure holds the parent's
lock, so that the parent's requeue finds all such latches.
"""
