"""Jobs that come after others (G14).

``shut`` is the callers' side: enqueue, requeue and run now. ``tell`` opens latches with a parent's outcome,
and ``sweep`` does what could not be done then. ``rows`` has the queries that they share, and ``pins`` keeps
the pruner from the parents of an open enqueue.

Lock order: keys, parents, children, latches. Workers skip whatever is locked, and no enqueue or requeue locks
a running parent, because its worker must renew it. Whoever opens a latch for a failure holds the parent's
lock, so that the parent's requeue finds all such latches.
"""
