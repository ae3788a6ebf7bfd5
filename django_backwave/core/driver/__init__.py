"""Decides what a worker does next, without a clock, randomness or a database. Start at ``driver.py``."""
