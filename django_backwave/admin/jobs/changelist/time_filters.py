"""Filters by the time shown in the job list: the finish time, or the due time of an unfinished job."""

from datetime import datetime

from django.core.exceptions import ValidationError
from django.db.models import Q
from django.forms.utils import from_current_timezone
from django.utils import timezone
from django.utils.translation import gettext_lazy as _

from django_backwave.admin.common.filters import InputFilter
from django_backwave.base.timestamps import to_utc
from django_backwave.core.text.user_input import clean_input

EXAMPLE_TIME = "2026-03-01 14:30"


class SinceFilter(InputFilter):
    """Filters jobs to those that finished, or are due, at or after a given time."""

    title = _("due or finished since")
    parameter_name = "since"
    lookup = "gte"
    placeholder = EXAMPLE_TIME

    def validation_error(self, value: str) -> str:
        """Accept only year-first dates, because other orders of day and month are ambiguous."""
        try:
            parse_timestamp(value)
        except ValidationError:
            rule = _("The clocks of %(zone)s skip or repeat this time. Add its offset, such as +01:00.")
        except OverflowError, ValueError:
            rule = _("Type a date or a time in %(zone)s, with the year first, such as %(example)s.")
        else:
            return ""
        return rule % {"zone": timezone.get_current_timezone_name(), "example": EXAMPLE_TIME}

    def condition(self, value: str) -> Q:
        """Select the jobs at or after the given time. The subclass UntilFilter selects those before it."""
        return self.finished_or_due_condition(value)

    @classmethod
    def finished_or_due_condition(cls, value: str) -> Q:
        """Return the condition for jobs in any state, on ``finished_at`` if set and else on ``due_at``."""
        return cls.column_condition("finished_at", value) | (
            Q(finished_at=None) & cls.column_condition("due_at", value)
        )

    @classmethod
    def column_condition(cls, column: str, value: str) -> Q:
        """Return the condition that compares one timestamp column with the typed time."""
        return Q(**{f"{column}__{cls.lookup}": parse_timestamp(value)})


class UntilFilter(SinceFilter):
    """Filters jobs to those that finished, or are due, before a given time."""

    title = _("due or finished before")
    parameter_name = "until"
    lookup = "lt"


def parse_timestamp(typed: str) -> datetime:
    """Parse a typed date or time. Without an offset, it is in the current time zone."""
    # Accept the " UTC" suffix, so that a time can be pasted from why() or from the logs.
    text = clean_input(typed).upper().replace(" UTC", "Z")
    read = datetime.fromisoformat(text)
    return to_utc(read if timezone.is_aware(read) else from_current_timezone(read))
