"""The ``backwave_consume`` process, which calls handlers for incoming messages. Read ``applier.py`` first."""
