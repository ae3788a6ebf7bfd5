"""The parts of ``manage.py backwave_jobs``: its options, what it reads, and what it changes."""
