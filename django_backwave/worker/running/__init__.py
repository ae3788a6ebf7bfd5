"""One attempt at a time: slots, the threads and the event loop behind them, and the handler's run.

``slots.py`` gives an attempt to ``threads.py`` or ``coroutines.py``, which surround it with ``cleanup.py``.
``execution.py`` runs it, ``state.py`` has its fields, and ``outcomes.py`` judges how it has ended.
"""
