"""Summarize a trial's observations as the text of a table cell."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

#: The final states, as the queues name them. A job in any other state is unfinished.
SUCCEEDED_STATES = {"succeeded", "successful", "success"}
FAILED_STATES = {
    *("dead_lettered", "quarantined", "cancelled"),  # django_backwave
    *("failed", "lost"),  # django-ox keeps a job as "lost" once its attempts are used up
    *("exception", "aborted", "failure"),  # pgqueuer, procrastinate, Celery
}
LOST, STUCK, FAILED, SUCCEEDED = "lost", "stuck", "failed", "succeeded"

type Record = Mapping[str, Any]


def verdict(result: Record) -> str:
    """Return the cell for a trial's result."""
    if "error" in result:
        return "not measured"
    if result.get("rolled_back"):
        ran = sum(bool(job["starts"] or job["rows"]) for job in result["jobs"])
        return f"{ran} ran anyway" if ran else "none ran"
    parts = _describe_unfinished(result) + _describe_writes(result)
    if waited := _count_waiting_for_thaw(result):
        parts.insert(0, f"{waited} waited")
    if not result.get("takes_new_jobs", True):
        parts.append("took no new job")
    if (seconds := recovery_seconds(result)) is not None:
        parts.append(f"{seconds:.0f} s")
    return ", ".join(parts)


def outcome(job: Record) -> str:
    """Return what became of a job. One that succeeded without its row is as lost as one that has vanished."""
    if job["state"] is None:
        return LOST
    if job["state"].lower() in SUCCEEDED_STATES:
        return SUCCEEDED if job["rows"] else LOST
    return FAILED if job["state"].lower() in FAILED_STATES else STUCK


def all_succeeded(result: Record) -> bool:
    """Return whether each job has written its row, and is recorded as succeeded."""
    return all(outcome(job) == SUCCEEDED for job in result["jobs"])


def recovery_seconds(result: Record) -> float | None:
    """Return the seconds from the start of the failure to the start of the last repeat.

    Returns None if no job was repeated, or if not all have succeeded.
    """
    repeats = [start for job in result["jobs"] for start in job["starts"][1:]]
    return max(repeats) if repeats and all_succeeded(result) else None


def _describe_unfinished(result: Record) -> list[str]:
    counts = Counter(outcome(job) for job in result["jobs"])
    words = {LOST: LOST, STUCK: STUCK, FAILED: FAILED}
    if result["timer"]:  # the queue may still take the job back
        words[STUCK] = f"{STUCK} (its timer is {result['timer']} s)"
    return [f"{counts[kind]} {word}" for kind, word in words.items() if counts[kind]]


def _describe_writes(result: Record) -> list[str]:
    counts = Counter(job["rows"] for job in result["jobs"] if job["rows"] > 1)
    if not counts and all_succeeded(result):
        return ["written once"]
    return [
        f"{jobs} written twice" if rows == 2 else f"{jobs} written {rows} times"
        for rows, jobs in sorted(counts.items())
    ]


def _count_waiting_for_thaw(result: Record) -> int:
    """Return how many jobs succeeded only after the frozen worker had continued."""
    if "thawed" not in result:
        return 0
    succeeded = [job for job in result["jobs"] if outcome(job) == SUCCEEDED]
    return sum(all(end >= result["thawed"] for end in job["ends"]) for job in succeeded)
