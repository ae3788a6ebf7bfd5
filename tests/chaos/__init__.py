"""Chaos on real processes: workers and clients under faults, and afterwards a checker that compares.

    python -m tests.chaos --database postgres --seconds 60 --seed 7

This is the test: every kind of fault against all guarantees, by way of the package's internals.
`example_project/shop/chaos.py` is a demonstration of atomic jobs alone. New faults and checks belong here.

`run` puts a run together, `stage` has the database, `fleet` the workers and clients, `monkey` the faults.
`watch` sees how soon work goes on after those that close nothing.
The first worker gets its connections from `pooler`, which has too few.
`client` and `handlers` run in processes of their own and write `journals`; `evidence` collects what all of
them left behind, `checker` says what must not be, and `figures` what there was. `soak` is a long run without
faults, which looks at memory and connections. `orders` has the same faults for steps.
"""
