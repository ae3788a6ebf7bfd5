"""Words the findings for people."""

from dataclasses import dataclass
from textwrap import shorten

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave.alerts.decide import Finding, Findings, is_resolved

#: The findings that each part of a digest lists.
MOST_LISTED = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class Digest:
    """What ``BACKWAVE["ALERT"]`` gets. It has no arguments, outputs or errors' messages."""

    subject: str
    text: str
    is_all_clear: bool


def digest_of(findings: Findings, now: float, *, overview: str) -> Digest:
    """Return the news, what is still open, and what is resolved. ``overview`` is that page's address."""
    resolved = [each._replace(url="") for each in findings.values() if is_resolved(each, now)]
    others = [each for each in findings.values() if not is_resolved(each, now)]
    # The subject names the first, and an outage matters more than dead letters that it may have caused.
    others.sort(key=lambda each: (each.told_at is not None, bool(each.last_death)))
    new = [each for each in others if each.is_news]
    still = [each for each in others if each.told_at is not None and not each.is_news]
    if new:
        subject = shorten(new[0].text, 120, placeholder=" …") + (f" (+{len(new) - 1})" if new[1:] else "")
    elif still:
        subject = ngettext(
            "%(count)d thing still needs attention", "%(count)d things still need attention", len(still)
        ) % {"count": len(still)}
    else:
        subject = _("All is well again")
    parts = [
        _part(_("New:"), [each for each in new if each.told_at is None]),
        _part(_("Now in all:"), [each for each in new if each.told_at is not None]),
        _part(_("Still open:"), still),
        _part(_("Resolved:"), resolved),
    ]
    parts.append(overview and _("Overview: %(url)s") % {"url": overview})
    text = "\n\n".join(filter(None, parts))
    return Digest(subject=f"BackWave: {subject}", text=text, is_all_clear=not (new or still))


def _part(heading: str, findings: list[Finding]) -> str:
    lines = [f"- {each.text}\n  {each.url}".rstrip() for each in findings[:MOST_LISTED]]
    if rest := findings[MOST_LISTED:]:
        lines.append("- " + _("and %(count)d more") % {"count": len(rest)})
    return "\n".join([heading, *lines]) if lines else ""
