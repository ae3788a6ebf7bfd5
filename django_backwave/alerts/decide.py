"""Decides which findings are news. Instants are seconds since the epoch."""

import re
from ast import literal_eval
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

#: Seconds for which a finding must last to be reported, and be gone to be resolved. Deploys take less.
OPENS_AFTER, CLEARS_AFTER = 45.0, 300.0

#: Seconds between two digests that only add dead letters to a finding. An hourly cron may be early.
MORE_AFTER = 3500.0


class Finding(NamedTuple):
    """One thing that needs attention, with its last text. It is stored, so give a new field a default."""

    database: str
    text: str
    url: str
    first_seen: float
    last_seen: float
    last_death: float = 0.0  # of dead letters: when the newest one ended
    is_echo: bool = False  # another finding names its cause better
    is_news: bool = False  # it stays so until a digest has been delivered
    told_at: float | None = None
    was_gone: bool = False  # the last look has not found it
    number: int | None = None  # of jobs or attempts
    queues_used: Sequence[str] = ()  # by the jobs that the project's function enqueued when it was told
    at_least: bool = False  # ``number`` is a lower bound


#: By a key that doesn't change with counts and ages.
type Findings = Mapping[str, Finding]


def key_of(database: str, rule: str, queue: str | None, subject: object) -> str:
    """Return a finding's key, which ``about`` can parse."""
    return repr(_plain((database, rule, queue, subject)))


def former_key_of(database: str, rule: str, queue: str | None, subject: object) -> str:
    """Return the key that 0.4 and 0.5 write. It differs if a name is the member of an enum."""
    return repr((database, rule, queue, subject))


def _plain(value: object) -> object:
    """Return a value whose ``repr`` is a literal, also for a subclass of ``str`` with its own ``__str__``."""
    if isinstance(value, tuple):
        return tuple(map(_plain, value))
    if isinstance(value, str):
        return str.__str__(value)
    return value if value is None else str(value)


def about(key: str) -> tuple[str, str | None, Any]:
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
        if key not in renamed or renamed[key].told_at is None:
            renamed[key] = finding
    return renamed


class Unread(NamedTuple):
    """The databases that a look could not read, and those with more dead letters than it reads.

    ``rules`` has the database and the name of each rule whose check has raised an exception.
    """

    databases: set[str]
    dead_letters: set[str]
    rules: set[tuple[str, str]]

    def may_hide(self, key: str, finding: Finding) -> bool:
        """Whether the look says nothing about a finding that it lacks."""
        where = finding.database
        if (where, about(key)[0]) in self.rules:
            return True
        return where in self.databases or (bool(finding.last_death) and where in self.dead_letters)


def merged(kept: Findings, seen: Findings, now: float, *, unread: Unread, at_once: bool) -> Findings:
    """Add a look to the findings. ``at_once``: don't wait for another look to confirm them."""
    found = {
        key: each._replace(last_seen=now) if unread.may_hide(key, each) else each._replace(was_gone=True)
        for key, each in kept.items()
        if each.is_news or each.told_at is not None
    }
    for key, each in seen.items():
        old = kept.get(key, each._replace(last_death=0.0))
        if each.last_death:  # dead letters don't pass by themselves
            is_news = each.last_death > old.last_death
            if is_news and old.was_gone:  # somebody has cleared the old ones, and believes it is mended
                old = old._replace(told_at=None)
        else:
            if old.is_echo:  # it may outlast its cause by a moment
                old = old._replace(first_seen=now)
            has_lasted = at_once or abs(now - old.first_seen) >= OPENS_AFTER
            is_news = has_lasted and old.told_at is None and not each.is_echo
        found[key] = each._replace(
            first_seen=old.first_seen,
            is_news=is_news or old.is_news,
            told_at=old.told_at,
            queues_used=old.queues_used,
        )
    return found


def is_resolved(finding: Finding, now: float) -> bool:
    """Whether a finding that people know of has been gone for long enough."""
    return finding.told_at is not None and now - finding.last_seen >= CLEARS_AFTER


def is_due(finding: Finding, now: float) -> bool:
    """Whether a finding is a reason for a digest."""
    is_quiet = finding.told_at is not None and abs(now - finding.told_at) < MORE_AFTER
    return (finding.is_news and not is_quiet) or is_resolved(finding, now)


def told(findings: Findings, now: float, queues_used: Sequence[str]) -> Findings:
    """Return what is left to keep once a digest has been delivered."""
    return {
        key: each._replace(is_news=False, told_at=now, queues_used=queues_used) if each.is_news else each
        for key, each in findings.items()
        if not is_resolved(each, now)
    }


def waiting_digests(findings: Findings) -> list[str]:
    """Return the queues to which a digest was handed as a job, and in which jobs don't run now."""
    used = {queue for each in findings.values() for queue in each.queues_used}
    stuck = [about(key) for key, each in findings.items() if not each.was_gone]
    if any(rule == "no-worker" for rule, _, _ in stuck):
        return sorted(used)
    return sorted(
        used & {queue for rule, queue, _ in stuck if rule.startswith(("late", "unserved", "paused"))}
    )
