"""Parses a schedule's option ``occurrence``, and builds the argument that tells a handler its time.

Only the option decides the argument's type. The handler's annotation must not, because a handler that is
annotated with ``date`` may rely on getting the formatted string.
"""

import re
from datetime import date, datetime
from typing import NamedTuple, Self

from django.conf import settings

from django_backwave import system
from django_backwave.base.timestamps import to_project_datetime

#: A type follows "as", and not a colon, because whatever follows a colon is a ``strftime`` format.
OCCURRENCE_SYNTAX = re.compile(r"\w+(:.*%.*| as date| as datetime)?")


class OccurrenceOption(NamedTuple):
    """The parameter that gets the occurrence, and either a ``strftime`` pattern, a type's name or neither."""

    parameter: str
    pattern: str
    type_name: str

    @classmethod
    def parse(cls, option: str) -> Self:
        """Split an option such as "at", "day:%Y-%m-%d" or "day as date"."""
        before_pattern, _, pattern = option.partition(":")
        parameter, _, type_name = before_pattern.partition(" as ")
        return cls(parameter, pattern, type_name)

    def argument_for(self, local: datetime) -> str | date:
        """Return the handler's argument. ``local`` is the occurrence in the schedule's time zone."""
        if self.type_name == "date":
            return local.date()
        if self.type_name == "datetime":
            return local if settings.USE_TZ else to_project_datetime(local)
        return system.strftime(local, self.pattern) if self.pattern else local.isoformat()
