"""Writes schedules: ``enqueue.py`` for workers, ``moves.py`` for deploys, ``operate.py`` for operators."""
