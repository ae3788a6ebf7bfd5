"""The warning on the discard pages that the later jobs of a discarded job's sequence will run."""

from collections.abc import Iterable
from typing import NamedTuple
from urllib.parse import urlencode

from django.http import HttpRequest

from django_backwave.admin.common import display
from django_backwave.admin.common.base import VIEW_PAYLOAD
from django_backwave.admin.common.links import admin_url
from django_backwave.admin.jobs.access import BaseJobAdmin
from django_backwave.admin.jobs.operations import CANCEL
from django_backwave.conf import jobs_database
from django_backwave.monitoring.reads.waits import sequences

#: The maximum number of sequences that a page names.
MAX_LISTED = 20


class SequenceLinks(NamedTuple):
    """A sequence, with the URLs that list and cancel its waiting jobs. Each needs its permission."""

    name: str
    list_url: str | None
    cancel_url: str | None


class ContinuingSequences(NamedTuple):
    """The first of the sequences that a discard lets continue, and the number of the others."""

    listed: list[SequenceLinks]
    unlisted_count: int


def find_continuing_sequences(
    request: HttpRequest, model_admin: BaseJobAdmin, names: Iterable[str]
) -> ContinuingSequences:
    """Return those of the dead letters' sequences that have waiting jobs."""
    found = sequences.names_with_waiting_jobs(names, using=jobs_database())
    if found and not request.user.has_perm(VIEW_PAYLOAD):  # a sequence's name is made from arguments
        return ContinuingSequences([SequenceLinks(display.hidden_placeholder(VIEW_PAYLOAD), None, None)], 0)
    site, may_cancel = model_admin.admin_site.name, model_admin.allows(request, CANCEL)
    listed = []
    for name in found[:MAX_LISTED]:
        query = urlencode({"sequence": name, "state": "waiting"})
        cancel_url = f"{admin_url('job_matching_cancel', site=site)}?{query}" if may_cancel else None
        listed.append(SequenceLinks(name, f"{admin_url('job_changelist', site=site)}?{query}", cancel_url))
    return ContinuingSequences(listed, len(found) - len(listed))
