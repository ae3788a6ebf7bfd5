"""The only place that writes rows, opens transactions or takes locks, with one file for each concern.

Each transition has one function, which workers, the admin, commands and tests all call. Every function takes
``using``, a database alias. Where time matters it takes ``now`` as well: None for the database's own clock
(G10), or a virtual instant.
"""
