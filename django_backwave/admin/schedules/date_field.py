"""The form field for a schedule's start or end."""

import re
from contextlib import suppress
from datetime import date
from typing import Any

from django import forms
from django.core.exceptions import ValidationError
from django.utils.dateparse import parse_date, parse_datetime
from django.utils.translation import gettext_lazy as _

from django_backwave.base.reprs import short_repr
from django_backwave.core.text.user_input import clean_input

#: The year comes first, because other orders are ambiguous. The time needs a colon, because Python would
#: read "14.30" as 14:00:00.30.
_DATE_AND_TIME = re.compile(r"\d{4}-\d\d?-\d\d?(?P<time>[ T]\d\d?:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:\d\d)?)?")


class DateOrDateTimeField(forms.Field):
    """Reads a date or a datetime. Unlike Django's fields, it adds neither midnight nor the user's zone."""

    def to_python(self, value: Any) -> date | None:
        """Return the date or datetime, or None for an empty field."""
        if not (text := " ".join(clean_input(value or "").split())):
            return None
        if found := _DATE_AND_TIME.fullmatch(text):
            with suppress(ValueError):
                if parsed := (parse_datetime(text) if found["time"] else parse_date(text)):
                    return parsed
        raise ValidationError(
            _("%(typed)s is not a valid date. Write year, month and day: 2027-11-26, or 2027-11-26 14:30."),
            params={"typed": short_repr(value)},
        )
