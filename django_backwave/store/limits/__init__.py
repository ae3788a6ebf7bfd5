"""Limits and fair turns (G15).

A limited job that is due waits in its lane, out of the ordinary claim's way. ``claim`` starts the jobs of one
limit, ``lanes`` finds lanes and moves jobs in and out, ``declarations`` writes what the code says of limits,
and ``gates`` makes the other writes to limits and places.

Lock order: limits, places, jobs. A start skips whatever is locked, and no enqueue locks a limit or a place.
"""
