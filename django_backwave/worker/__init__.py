"""The worker: the threads, connections, signals and clock around the driver, which makes the decisions.

Start at ``worker.py``. ``running/`` runs handlers, ``database/`` manages connections, and ``processes/`` has
the supervisor and the handling of OS signals.
"""
