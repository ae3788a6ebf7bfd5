"""The jobs of `--coroutines`, which are the same for all contestants."""

#: How many jobs a worker runs at once.
CONCURRENCY = 40
#: Seconds that each job awaits, as if it called another service.
AWAIT_SECONDS = 0.05
#: One job in so many also reads a row.
QUERY_EVERY = 20
