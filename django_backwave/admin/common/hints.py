"""Says what may be misspelt when a filter by error or tag finds no job.

A hint never offers another tag's value: "customer=8" is no misspelling of "customer=7", and whoever followed
that advice might cancel the wrong customer's jobs.
"""

import re

from django.db.models import QuerySet
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.client.notes import Word
from django_backwave.core.outcome import short_class
from django_backwave.core.user_input import Name, cleaned, exact_name
from django_backwave.models import Job
from django_backwave.monitoring.reads import listed


def for_error(typed: str, visible: QuerySet[Job]) -> str:
    """Return the hint for an error's class; empty if recent jobs did fail with it."""
    paths = listed.recent_errors(visible)
    classes = {short_class(path) for path in paths}
    if typed in classes or typed in paths:
        return ""
    name = exact_name(typed, classes)
    if name.nearest:
        return display.unknown(name)
    text = _("No recent job has failed with “%(error)s”. Type the whole name of the class, as rows show it.")
    return text % {"error": typed}


def for_tag(typed: str, visible: QuerySet[Job]) -> str:
    """Return the hint for a tag; empty if some job has it."""
    if listed.has_tag(visible, *Word.parse(typed)):
        return ""
    for word in _meant(cleaned(typed), [Word(*each) for each in listed.recent_tags(visible)]):
        if listed.has_tag(visible, *word):
            return display.unknown(Name(typed, False, str(word)))
    text = _("No job has the tag “%(tag)s”. Type a whole label, such as vip, or key=value, such as order=7.")
    return text % {"tag": typed}


def _meant(typed: str, recent: list[Word]) -> list[Word]:
    """Return the tags that differ from a text in its label, its key, or what stands before its value."""
    key, *value = re.split(r"\s*[=:]\s*|\s+", typed, maxsplit=1)
    meant = [Word.parse(typed)]
    if value and (near := _nearest(key, {each.key for each in recent if each.key})):
        meant.append(Word(near, value[0]))
    label = _nearest(typed, {each.value for each in recent if not each.key})
    if label and re.findall(r"\d+", label) == re.findall(r"\d+", typed):
        meant.append(Word("", label))
    return meant


def _nearest(text: str, known: set[str]) -> str | None:
    name = exact_name(text, known)
    return text if name.known else name.nearest
