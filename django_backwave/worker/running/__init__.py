"""Runs attempts: the slots, the threads and the event loop behind them, and the call of the handler.

``slots.py`` passes an attempt to ``threads.py`` or ``coroutines.py``, which wrap it in ``cleanup.py``.
``execution.py`` runs the attempt, ``state.py`` has its fields, and ``outcomes.py`` determines its outcome.
``guards/`` refuses, contains or explains what a handler does wrong.
"""
