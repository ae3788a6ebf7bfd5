"""Benchmarks of django_backwave and other queues. See `python -m benchmarks --help` and README.md."""
