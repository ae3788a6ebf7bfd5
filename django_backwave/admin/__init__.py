"""The Django admin pages. Importing this package registers their ModelAdmins.

A page of several files has a folder, and ``common/`` has what several pages use.
The admin actions for jobs, such as cancel and requeue, are in ``jobs/views.py``.
"""

from django_backwave.admin.audit_log import ActionAdmin
from django_backwave.admin.jobs.views import JobAdmin
from django_backwave.admin.keys import KeyAdmin
from django_backwave.admin.leases import LeaseAdmin
from django_backwave.admin.limits import LimitAdmin
from django_backwave.admin.message_sequences import OutgoingAdmin
from django_backwave.admin.overview.sidebar_entry import OverviewAdmin
from django_backwave.admin.queues import PauseAdmin
from django_backwave.admin.schedules.views import ScheduleAdmin
from django_backwave.admin.workers import WorkerAdmin

__all__ = [
    "ActionAdmin",
    "JobAdmin",
    "KeyAdmin",
    "LeaseAdmin",
    "LimitAdmin",
    "OutgoingAdmin",
    "OverviewAdmin",
    "PauseAdmin",
    "ScheduleAdmin",
    "WorkerAdmin",
]
