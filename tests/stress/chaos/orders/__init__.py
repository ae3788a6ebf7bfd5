"""The order of `docs/steps.md` and the shop's large order, under the monkey's faults.

    python -m tests.stress.chaos.orders --orders 300 --seed 7

`jobs` has the two processes, and makes the shop's gateway and carrier fail and hang. `customers` order, and
answer around the deadline. `oracles` says what must not be.
"""
