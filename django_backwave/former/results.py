"""Pickles of earlier releases name this path; the code is in ``django_backwave.client.results``."""

from django_backwave.client.results import Enqueued, JobResult

__all__ = ["Enqueued", "JobResult"]
