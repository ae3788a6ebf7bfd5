"""The reads that the client, the worker or an add-on needs. They write nothing and keep no lock.

Those that only people need are in ``monitoring/reads/``.
"""
