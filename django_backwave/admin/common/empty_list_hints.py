"""Hints that explain why a filter by error or tag found no jobs."""

from django.db.models import QuerySet
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.client.notes import Word
from django_backwave.core.outcome import short_class_name
from django_backwave.core.text.user_input import look_up_exact_name
from django_backwave.models import Job
from django_backwave.monitoring.reads import job_list


def error_hint(typed: str, visible: QuerySet[Job]) -> str:
    """Return a hint for an error filter that found no jobs, or "" if recent jobs did have that error."""
    paths = job_list.recent_errors(visible)
    classes = {short_class_name(path) for path in paths}
    if typed in classes or typed in paths:
        return ""
    name = look_up_exact_name(typed, classes)
    if name.nearest:
        return display.unknown_name_warning(name)
    text = _("No recent job has failed with “%(error)s”. Type the whole name of the class, as rows show it.")
    return text % {"error": typed}


def tag_hint(typed: str, visible: QuerySet[Job]) -> str:
    """Return a hint for a tag filter that found no jobs, or "" if some job does have that tag."""
    if job_list.has_job_with_tag(visible, *Word.parse(typed)):
        return ""
    text = _("No job has the tag “%(tag)s”. Type a whole label, such as vip, or key=value, such as order=7.")
    return text % {"tag": typed}
