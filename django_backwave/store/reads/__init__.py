"""The reads that the client, the worker or an add-on needs. They write nothing and keep no lock.

Reads that only the admin and monitoring need are in ``monitoring/reads/``.
"""
