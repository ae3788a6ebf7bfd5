"""The schedule: which occurrences have been processed, and the full definition of a stored schedule."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_backwave.core.bounds import ACTOR_LENGTH, NAME_LENGTH, SCHEDULE_ID_LENGTH
from django_backwave.models.fields import ExactCharField, ExactTextField, InstantField
from django_backwave.models.readable import ReadableManager
from django_backwave.models.routing import RoutedModel


class Schedule(RoutedModel):
    """One schedule, with the id ``code:NAME`` if it is declared in code, or else ``stored:NAME``.

    A worker enqueues the schedule's jobs in the same transaction in which it updates this row.
    """

    id = ExactCharField(_("id"), max_length=SCHEDULE_ID_LENGTH, primary_key=True)
    # ``rule`` is the crontab or interval, as stored or as last declared by a worker. It applies from the time
    # ``since``. ``override`` is a crontab or interval that an operator has set in its place.
    # A start and an end are part of the text of ``rule``, and also apply to the override.
    rule = ExactTextField(_("rule"))
    since = InstantField(_("since"))
    override = ExactTextField(_("override"), null=True)

    # Occurrences up to ``done_until`` have been processed. Workers check the row again at ``next_at``, which
    # is in the year 9999 while the schedule is paused, and after its last occurrence.
    done_until = InstantField(_("done until"))
    next_at = InstantField(_("next at"), db_index=True)
    # The last scheduled time, and the job that was enqueued for it, or the existing job that prevented that.
    last_at = InstantField(_("last at"), null=True)
    job_id = models.UUIDField(_("job"), null=True)
    # The value of done_until before the clock went back by more than a day.
    rewound_from = InstantField(_("rewound from"), null=True)

    # ``disputed_since``: since when workers declare different rules for this schedule.
    # ``retired_at``: when a worker found that the code no longer declares the schedule.
    disputed_since = InstantField(_("disputed since"), null=True)
    retired_at = InstantField(_("retired at"), null=True)
    # The id of the schedule that replaced this one, because the job was moved and so got another name.
    moved_to = ExactCharField(_("moved to"), max_length=SCHEDULE_ID_LENGTH, null=True)

    # Since when enqueueing the schedule's job has been failing, and the class of the last error.
    failed_at = InstantField(_("failed at"), null=True, db_index=True)
    error = ExactTextField(_("error"), null=True)

    paused_at = InstantField(_("paused at"), null=True)
    paused_by = ExactCharField(_("paused by"), max_length=ACTOR_LENGTH, default="", db_default="")
    changed_at = InstantField(_("changed at"), null=True)
    changed_by = ExactCharField(_("changed by"), max_length=ACTOR_LENGTH, default="", db_default="")

    # Only for stored schedules. The call is JSON text: {"args", "kwargs", "occurrence", "schema"}.
    job_name = ExactCharField(_("job name"), max_length=NAME_LENGTH, null=True)
    call = ExactTextField(_("call"), null=True)
    overlap = models.BooleanField(_("overlap"), default=False, db_default=False)
    catch_up = models.PositiveSmallIntegerField(_("catch up"), default=1, db_default=1)

    objects = ReadableManager()

    class Meta:
        verbose_name = _("schedule")
        verbose_name_plural = _("schedules")
        default_permissions = ("view",)
        permissions = (("store_schedule", "Can store schedules, and so run any job with any arguments"),)

    def __str__(self) -> str:
        return str(self.id)
