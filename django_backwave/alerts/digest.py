"""Builds the digest, which describes the findings for people."""

from dataclasses import dataclass, fields
from textwrap import shorten
from typing import Literal

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave.alerts.decide import Finding, Findings, is_resolved, parse_finding_key

#: The most findings that each section of a digest lists.
MOST_LISTED = 10


#: The rules whose subject is a job name, or a job name and an error.
_RULES_WITH_JOB_NAME = {
    "given-up",
    "failing",
    "behind-key",
    "behind-sequence",
    "unserved-name",
    "unroutable",
    "no-progress",
    "slot-kept",
    "paused",
}

#: The rules whose problems ``backwave_jobs`` can resolve.
_RULES_FOR_THE_COMMAND = {"given-up", "held", "paused"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """One line of a digest.

    Attributes:
        key: An identifier that stays the same until the problem is resolved.
        state: "new", "open" or "resolved". A problem is "new" again if it has more dead letters.
        rule: The name of the rule that found it, or "database-away" or "rule-failed".
        database: The alias of its database.
        queue: The affected queue, or None.
        job_name: The affected job name, or None.
        count: The number of jobs for "given-up" and "held", or of attempts for "failing".
        at_least: Whether counting has stopped at a bound, so that there may be more.
        text: The problem's description.
        link: The address of its page in the admin, if there is one.
    """

    key: str
    state: Literal["new", "open", "resolved"]
    rule: str
    database: str
    queue: str | None
    job_name: str | None
    count: int | None
    text: str
    link: str
    at_least: bool = False

    def __setstate__(self, state: list[object]) -> None:
        """Unpickle a problem. A stored pickle may lack the last field, ``at_least``."""
        for field, value in zip(fields(self), [*state, False], strict=False):
            object.__setattr__(self, field.name, value)


@dataclass(frozen=True, slots=True, kw_only=True)
class Digest:
    """The report that ``BACKWAVE["ALERT"]`` gets. It has no job arguments, outputs or error messages.

    Attributes:
        subject: A summary in one line.
        text: The whole report, as plain text.
        is_all_clear: Whether it reports that all problems are resolved.
        problems: A tuple with one ``Problem`` for each line.
    """

    subject: str
    text: str
    is_all_clear: bool
    problems: tuple[Problem, ...] = ()


def build_digest(findings: Findings, now: float, *, overview: str) -> Digest:
    """Build a digest of the new, open and resolved findings. ``overview``: the overview page's URL."""
    resolved = [each._replace(url="") for each in findings.values() if is_resolved(each, now)]
    others = [each for each in findings.values() if not is_resolved(each, now)]
    # The subject shows the first finding. Sort dead letters last, because an outage may have caused them.
    others.sort(key=lambda each: (each.reported_at is not None, bool(each.last_death)))
    new = [each for each in others if each.is_news]
    still = [each for each in others if each.reported_at is not None and not each.is_news]
    if new:
        subject = shorten(new[0].text, 120, placeholder=" …") + (f" (+{len(new) - 1})" if new[1:] else "")
    elif still:
        subject = ngettext(
            "%(count)d thing still needs attention", "%(count)d things still need attention", len(still)
        ) % {"count": len(still)}
    else:
        subject = _("All is well again")
    parts = [
        _format_section(_("New:"), [each for each in new if each.reported_at is None]),
        _format_section(_("Now in total:"), [each for each in new if each.reported_at is not None]),
        _format_section(_("Still open:"), still),
        _format_section(_("Resolved:"), resolved),
    ]
    known = (item for item in findings.items() if item[1].is_news or item[1].reported_at is not None)
    problems = tuple(_problem_from_finding(key, each, now) for key, each in known)
    if any(each.rule in _RULES_FOR_THE_COMMAND and each.state != "resolved" for each in problems):
        parts.append(_("In a shell, manage.py backwave_jobs can list, requeue, discard and resume."))
    parts.append(overview and _("Overview: %(url)s") % {"url": overview})
    text = "\n\n".join(filter(None, parts))
    return Digest(
        subject=f"BackWave: {subject}", text=text, is_all_clear=not (new or still), problems=problems
    )


def _problem_from_finding(key: str, finding: Finding, now: float) -> Problem:
    rule, queue, subject = parse_finding_key(key)
    name = subject[0] if isinstance(subject, tuple) else subject
    return Problem(
        key=key,
        state="resolved" if is_resolved(finding, now) else "new" if finding.is_news else "open",
        rule=rule,
        database=finding.database,
        queue=queue,
        job_name=name if rule in _RULES_WITH_JOB_NAME else None,
        count=finding.number,
        text=finding.text,
        link=finding.url,
        at_least=finding.at_least,
    )


def _format_section(heading: str, findings: list[Finding]) -> str:
    lines = [f"- {each.text}\n  {each.url}".rstrip() for each in findings[:MOST_LISTED]]
    if rest := findings[MOST_LISTED:]:
        lines.append("- " + _("and %(count)d more") % {"count": len(rest)})
    return "\n".join([heading, *lines]) if lines else ""
