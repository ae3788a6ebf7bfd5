"""The sentences that say what an operation does to other jobs, for its confirmation and for its answer."""

from collections.abc import Collection
from uuid import UUID

from django.utils.html import format_html_join
from django.utils.safestring import mark_safe
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave.admin.jobs.operations import DISCARD, REQUEUE, Operation
from django_backwave.conf import jobs_database
from django_backwave.operations.effects import Effect, Effects, predict_effects
from django_backwave.store.operate.outdated_generations import find_outdated


def confirmation_warning(operation: Operation, job_ids: Collection[UUID]) -> str:
    """Describe the effects for each way to set the form's checkbox. Return "" if there are none."""

    def describe(**options: bool) -> str:
        return describe_effects(predict_effects(operation.verb, job_ids, options, using=jobs_database()))

    if operation is DISCARD:
        cases = [
            (_("Unless you say below that the work was done by hand:"), describe()),
            (_("If you say below that the work was done by hand:"), describe(done=True)),
        ]
    elif operation is REQUEUE and (outdated := find_outdated(job_ids, using=jobs_database())):
        count = _describe_requeued_count(len(job_ids) - len(outdated))
        cases = [
            (_("With the box beside the button ticked:"), f"{count} {describe(spare_outdated=True)}"),
            (_("Without the tick:"), f"{_describe_requeued_count(len(job_ids))} {describe()}"),
        ]
    else:
        return describe()
    return format_html_join(mark_safe("<br>"), "{} {}", (case for case in cases if case[1]))


def _describe_requeued_count(count: int) -> str:
    text = ngettext("%(count)s job is requeued.", "%(count)s jobs are requeued.", count)
    return text % {"count": f"{count:,}"} if count else _("No job is requeued.")


def describe_effects(effects: Effects) -> str:
    """Return a sentence for each effect, or "" if the operation reaches no other job."""
    sentences = [
        _effect_template(effect, count)
        % {"count": f"{count:,}{'+' if effect in effects.undercounted else ''}"}
        for effect, count in effects.counts().items()
    ]
    if sentences and effects.depends_on_running_job:
        sentences.append(_("If a running job succeeds before it stops, the jobs after it go on as usual."))
    return " ".join(sentences)


def _effect_template(effect: Effect, count: int) -> str:
    return {
        Effect.CANCELLED: ngettext(
            "This also cancels %(count)s job that comes next.",
            "This also cancels %(count)s jobs that come next.",
            count,
        ),
        Effect.WAIT_FAILS: ngettext(
            "%(count)s job loses a part that it waits for. Unless its handler catches that, it becomes a "
            "dead letter, and its reactions run.",
            "%(count)s jobs lose a part that they wait for. Unless their handlers catch that, they become "
            "dead letters, and their reactions run.",
            count,
        ),
        Effect.UNBLOCKED: ngettext(
            "%(count)s job that comes next stops waiting for that work, and can run without it.",
            "%(count)s jobs that come next stop waiting for that work, and can run without it.",
            count,
        ),
        Effect.AFTER_FAILED_WAIT: ngettext(
            "After such a dead letter, %(count)s more job is cancelled or runs without it.",
            "After such a dead letter, %(count)s more jobs are cancelled or run without it.",
            count,
        ),
        Effect.MOVES_UP: ngettext(
            "%(count)s later job of a sequence moves up, and can run without that work.",
            "%(count)s later jobs of a sequence move up, and can run without that work.",
            count,
        ),
        Effect.RESTORED: ngettext(
            "This also requeues %(count)s job that was cancelled because of an earlier one.",
            "This also requeues %(count)s jobs that were cancelled because of an earlier one.",
            count,
        ),
        Effect.STAYS_CANCELLED: ngettext(
            "%(count)s job that comes next stays cancelled, because of its expiry, key or another parent.",
            "%(count)s jobs that come next stay cancelled, because of their expiries, keys or other parents.",
            count,
        ),
        Effect.WAITS_AGAIN: ngettext(
            "%(count)s job that comes next now waits for the requeued work.",
            "%(count)s jobs that come next now wait for the requeued work.",
            count,
        ),
    }[effect]
