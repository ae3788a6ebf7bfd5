"""A worker's connections: their settings, their upkeep, and what follows an outage.

``sessions.py`` sets up the worker's own, and ``hygiene.py`` keeps those of handlers fit. ``connections.py``
knows their age, and ``replacing.py`` renews them. ``use.py`` notices what handlers do with theirs.
``outages.py`` reacts to a server in trouble, and ``shortage.py`` to a full one. ``pools.py`` is about
Django's pool, and ``sqlite.py`` about the write lock.
"""
