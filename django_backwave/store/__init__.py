"""The only layer that writes rows, opens transactions or takes locks, arranged by a job's lifecycle.

Each state transition has one function, which workers, the admin, commands and tests all call. Every function
takes ``using``, a database alias. A function that depends on the time also takes ``now``: None for the
database's own clock (G10), or a virtual time for tests.
"""
