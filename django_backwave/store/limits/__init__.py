"""Enforces concurrency and rate limits, and lets tenants take fair turns (G15).

A limited job that is due waits in its lane, where the ordinary claim doesn't see it.

- ``claim.py`` starts the jobs of one limit.
- ``lanes.py`` finds lanes, and moves jobs into and out of them.
- ``declarations.py`` writes the limits that the code declares to their rows.
- ``gates.py`` makes all other writes to limits and places.

Lock order: limits, places, jobs. A start skips whatever is locked, and no enqueue locks a limit or a place.
"""
