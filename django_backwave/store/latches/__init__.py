"""Jobs that come after others (G14).

``shut`` is the callers' side: enqueue, requeue and run now. ``tell`` opens latches with a parent's outcome,
and ``sweep`` does what could not be done then. ``rows`` has the queries that they share.

Lock order: parents, children, latches. Workers skip whatever is locked, and no enqueue or requeue locks a
running parent, because its worker must renew it.
"""
