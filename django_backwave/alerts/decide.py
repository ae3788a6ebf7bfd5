"""Decides which findings to report. Timestamps are seconds since the epoch."""

import re
from ast import literal_eval
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

#: How long a finding must last to be reported, and be gone to be resolved. Deploys take less time.
REPORT_AFTER_SECONDS = 45.0
RESOLVE_AFTER_SECONDS = 300.0

#: The minimum time between digests that only add dead letters to a finding. It is less than an hour, because
#: an hourly cron job may run early.
REPEAT_AFTER_SECONDS = 3500.0


class Finding(NamedTuple):
    """One thing that needs attention. Findings are stored by position, so add fields last, with a default."""

    database: str
    text: str
    url: str
    first_seen: float
    last_seen: float
    last_death: float = 0.0  # for dead letters: when the newest one ended
    is_echo: bool = False  # this is only a symptom, and another finding names the cause
    is_news: bool = False  # the finding has yet to be reported in a digest
    reported_at: float | None = None
    was_gone: bool = False  # the last poll no longer found the problem
    number: int | None = None  # how many jobs or attempts are affected
    queues_used: Sequence[str] = ()  # the queues in which the ALERT function enqueued jobs for this finding
    at_least: bool = False  # ``number`` is a lower bound


#: Findings by key. A key stays the same when a finding's counts and ages change.
type Findings = Mapping[str, Finding]


def key_of(database: str, rule: str, queue: str | None, subject: object) -> str:
    """Return a finding's key, which ``parse_key`` can parse."""
    return repr(_as_literal((database, rule, queue, subject)))


def former_key_of(database: str, rule: str, queue: str | None, subject: object) -> str:
    """Return the key that 0.4 and 0.5 write. It differs if a name is the member of an enum."""
    return repr((database, rule, queue, subject))


def _as_literal(value: object) -> object:
    """Return a value whose ``repr`` is a literal, also for a subclass of ``str`` with its own ``__str__``."""
    if isinstance(value, tuple):
        return tuple(map(_as_literal, value))
    if isinstance(value, str):
        return str.__str__(value)
    return value if value is None else str(value)


def parse_key(key: str) -> tuple[str, str | None, Any]:
    """Return the rule, the queue and the subject in a key."""
    try:
        _, rule, queue, subject = literal_eval(key)
    except (SyntaxError, ValueError):  # a former key with an enum's member: only its rule can be read
        match = re.search(r", '([a-z-]*)', ", key)
        rule, queue, subject = match and match[1], None, None
    return rule or "database-away", queue, subject


def with_current_keys(kept: Findings, current_keys: Mapping[str, str]) -> Findings:
    """Move findings from their former keys, so that what was reported is neither new nor resolved."""
    renamed: dict[str, Finding] = {}
    for stored_key, finding in kept.items():
        key = current_keys.get(stored_key, stored_key)
        # Workers of two releases may have stored both keys. The finding that was reported wins.
        if key not in renamed or renamed[key].reported_at is None:
            renamed[key] = finding
    return renamed


class UnreadSources(NamedTuple):
    """The databases that a poll could not read, and those with more dead letters than a poll reads.

    ``rules`` has the database and the name of each rule whose check has raised an exception.
    """

    databases: set[str]
    dead_letters: set[str]
    rules: set[tuple[str, str]]

    def may_hide(self, key: str, finding: Finding) -> bool:
        """Whether the poll could not check this finding, so that its absence proves nothing."""
        where = finding.database
        if (where, parse_key(key)[0]) in self.rules:
            return True
        return where in self.databases or (bool(finding.last_death) and where in self.dead_letters)


def merge_findings(
    kept: Findings, seen: Findings, now: float, *, unread: UnreadSources, at_once: bool
) -> Findings:
    """Merge a poll's findings into the stored ones. ``at_once``: report them without a confirming poll."""
    found = {
        key: each._replace(last_seen=now) if unread.may_hide(key, each) else each._replace(was_gone=True)
        for key, each in kept.items()
        if each.is_news or each.reported_at is not None
    }
    for key, each in seen.items():
        old = kept.get(key, each._replace(last_death=0.0))
        if each.last_death:  # dead letters don't go away by themselves, so they need no confirming poll
            is_news = each.last_death > old.last_death
            if is_news and old.was_gone:  # an operator cleared the old ones, and believes the cause is fixed
                old = old._replace(reported_at=None)
        else:
            if old.is_echo:  # a symptom may outlast its cause by a moment, so restart its timer
                old = old._replace(first_seen=now)
            has_lasted = at_once or abs(now - old.first_seen) >= REPORT_AFTER_SECONDS
            is_news = has_lasted and old.reported_at is None and not each.is_echo
        found[key] = each._replace(
            first_seen=old.first_seen,
            is_news=is_news or old.is_news,
            reported_at=old.reported_at,
            queues_used=old.queues_used,
        )
    return found


def is_resolved(finding: Finding, now: float) -> bool:
    """Whether a reported finding has been gone for long enough to count as resolved."""
    return finding.reported_at is not None and now - finding.last_seen >= RESOLVE_AFTER_SECONDS


def is_digest_due(finding: Finding, now: float) -> bool:
    """Whether a finding is a reason for a digest."""
    is_quiet = finding.reported_at is not None and abs(now - finding.reported_at) < REPEAT_AFTER_SECONDS
    return (finding.is_news and not is_quiet) or is_resolved(finding, now)


def mark_reported(findings: Findings, now: float, queues_used: Sequence[str]) -> Findings:
    """Return the findings to store after a digest: new ones marked as reported, resolved ones dropped."""
    return {
        key: each._replace(is_news=False, reported_at=now, queues_used=queues_used) if each.is_news else each
        for key, each in findings.items()
        if not is_resolved(each, now)
    }


def queues_with_stuck_digests(findings: Findings) -> list[str]:
    """Return the queues in which the ALERT function enqueued a digest, but whose jobs don't run now."""
    used = {queue for each in findings.values() for queue in each.queues_used}
    stuck = [parse_key(key) for key, each in findings.items() if not each.was_gone]
    if any(rule == "no-worker" for rule, _, _ in stuck):
        return sorted(used)
    return sorted(
        used & {queue for rule, queue, _ in stuck if rule.startswith(("late", "unserved", "paused"))}
    )
