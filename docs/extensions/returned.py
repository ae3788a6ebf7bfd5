"""The classes that have no public import path, but whose instances the API returns.

The reference documents them from here, so that it names no private module.
"""

from django_backwave.client.context import Completion, Once
from django_backwave.client.notes import Progress
from django_backwave.client.relatives import Relatives
from django_backwave.core.operation import Confirmed
from django_backwave.core.protocol import StopReason
from django_backwave.core.steps import StepInfo
from django_backwave.features.schedules.schedule import Schedule
from django_backwave.models.lease import LeaseQuerySet

__all__ = [
    "Completion",
    "Confirmed",
    "LeaseQuerySet",
    "Once",
    "Progress",
    "Relatives",
    "Schedule",
    "StepInfo",
    "StopReason",
]
