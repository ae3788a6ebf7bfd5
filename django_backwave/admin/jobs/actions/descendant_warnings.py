"""The sentences that say how many other jobs an operation changes through their parents."""

from django.utils.translation import ngettext

from django_backwave.admin.jobs.operations import CANCEL, DISCARD, Operation
from django_backwave.monitoring.reads.cascades import DescendantCount


def descendant_warning(operation: Operation, count: DescendantCount) -> str:
    """Return the sentence for a cancel, a discard or a requeue, or "" if it reaches no other job."""
    if not count.number:
        return ""
    if operation is CANCEL:
        text = ngettext(
            "This also cancels %(count)s job that comes next.",
            "This also cancels %(count)s jobs that come next.",
            count.number,
        )
    elif operation is DISCARD:
        text = ngettext(
            "This also cancels %(count)s job that comes next, unless you say below that the work was done by "
            "hand.",
            "This also cancels %(count)s jobs that come next, unless you say below that the work was done by "
            "hand.",
            count.number,
        )
    else:
        text = ngettext(
            "This also requeues %(count)s job that was cancelled because of an earlier one.",
            "This also requeues %(count)s jobs that were cancelled because of an earlier one.",
            count.number,
        )
    return text % {"count": f"{count.number:,}{'' if count.exact else '+'}"}
