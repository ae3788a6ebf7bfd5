"""The worker: the threads, connections, signals and clock around the driver, which makes the decisions.

Start at ``worker.py``. The modules beside it are the worker's threads, and what they share.

- ``running/`` runs handlers, and ``leftovers/`` repairs what they leave in the process.
- ``reporting/`` sends the log lines and signals about attempts.
- ``maintenance/`` has the periodic tasks, such as the sweep and the prune.
- ``database/`` manages connections.
- ``processes/`` has the supervisor and the handling of OS signals.
- ``project/`` adapts the worker to the project's context variables, logging, tracing and gevent.
"""
