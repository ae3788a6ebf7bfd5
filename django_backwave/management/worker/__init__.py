"""The work of ``backwave_worker``: ``flags.py`` has its options, and ``builder.py`` builds the worker."""
