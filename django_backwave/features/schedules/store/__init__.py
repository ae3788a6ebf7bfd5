"""Writes schedules: ``enqueue.py`` for workers, ``deploys.py`` for deploys, ``operate.py`` for operators."""
