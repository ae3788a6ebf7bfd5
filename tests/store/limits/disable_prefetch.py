"""Importing this keeps a worker from claiming ahead, as with limited jobs."""

from django_backwave.core.driver.prefetch import PrefetchEstimator

PrefetchEstimator.prefetch_limit = property(lambda self: 0, lambda self, value: None)
