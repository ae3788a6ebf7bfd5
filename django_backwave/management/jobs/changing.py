"""The actions that change jobs, and ``pause`` and ``resume``."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from enum import Enum
from typing import Any
from uuid import UUID

from django_backwave import operations
from django_backwave.client import placement
from django_backwave.management.formatting import format_time
from django_backwave.management.jobs.filters import resolve_job_name
from django_backwave.management.jobs.report import Report
from django_backwave.monitoring.reads import cascades, ready_phases
from django_backwave.operations import counted
from django_backwave.store.database import clock
from django_backwave.why_messages import quote_if_unprintable

#: The results that mean that something was changed.
_CHANGED = {
    operations.CancelResult.CANCELLED,
    operations.CancelResult.ASKED_TO_STOP,
    operations.RequeueResult.REQUEUED,
    operations.DiscardResult.DISCARDED,
    operations.RescheduleResult.RESCHEDULED,
    operations.PauseResult.PAUSED,
    operations.ResumeResult.RESUMED,
}

_OPERATIONS: dict[str, Callable[..., Any]] = {
    "cancel": operations.cancel,
    "requeue": operations.requeue,
    "discard": operations.discard,
    "run_now": operations.run_now,
    "pause": operations.pause,
    "resume": operations.resume,
}

_PARTICIPLES = {
    "cancel": "cancelled",
    "requeue": "requeued",
    "discard": "discarded",
    "run_now": "made due now",
}

#: By the phase of a ready job. None stands for the state "waiting".
_EFFECT_OF_RUN_NOW = {
    "due": "will still wait for a worker.",
    "retrying": "will be tried again now.",
    "scheduled": "will start early.",
    "sleeping": "the sleep ends early, and the steps after it run now.",
    "awaiting-event": "will go on waiting for the event.",
    "snoozed": "will start early.",
    None: "will no longer wait for any parents or parts.",
}


def change_named(verb: counted.Verb, job_ids: list[UUID], *, using: str | None, **how: Any) -> Report:
    """Change the jobs with these ids, and report each one's result."""
    cancelled = _count_cancelled_descendants(verb, job_ids, is_done=bool(how.get("done")), using=using)
    results = _OPERATIONS[verb](job_ids, using=using, **how)
    data = _summarize(job_ids, results, absent="not found")
    unchanged = {job_id for job_id in job_ids if results.get(job_id) not in _CHANGED}
    lines = [
        f"{job_id}: {result}{', so nothing was changed' if UUID(job_id) in unchanged else ''}"
        for job_id, result in data["results"].items()
    ]
    if cancelled.number:
        lines.append(_describe_descendants(cancelled, "cancelled"))
    return Report("\n".join(lines), data | {"cancelled_descendants": cancelled._asdict()}, not unchanged)


def _count_cancelled_descendants(
    verb: counted.Verb, job_ids: list[UUID], *, is_done: bool, using: str | None
) -> cascades.DescendantCount:
    """Count the jobs that a sweep will cancel after this change. Unlike a requeue's, they get no results."""
    if is_done or verb not in ("cancel", "discard"):
        return cascades.DescendantCount(0)
    ids_by_database = {using: job_ids} if using else placement.group_by_database(job_ids)
    counts = [cascades.count_descendants(verb, ids, using=alias) for alias, ids in ids_by_database.items()]
    return cascades.DescendantCount(sum(each.number for each in counts), all(each.exact for each in counts))


def change_matching(selection: counted.Selection, *, confirm: Callable[[str], None], **how: Any) -> Report:
    """Count the jobs that match, pass a description of the change to ``confirm``, and change those jobs."""
    found = selection.count()
    results: dict[UUID, Enum] = {}
    if found.job_ids and selection.verb == "run_now":
        results = _confirm_and_run_now(found, confirm=confirm, **how)
    elif found.job_ids:
        confirm(_describe_change(found, is_done=bool(how.get("done"))))
        results = found.change(**how).results
    data = _summarize(found.job_ids, {**found.left_out, **results}, absent="no longer matching")
    lines = [] if found.job_ids else [f"No job that matches can be {_PARTICIPLES[selection.verb]}."]
    lines += (f"{result}: {count:,}" for result, count in data["counts"].items())
    return Report("\n".join(lines), data)


def _confirm_and_run_now(
    found: counted.CountedJobs, *, confirm: Callable[[str], None], **how: Any
) -> dict[UUID, Enum]:
    """End only the sleeps that the question has named. A retry may reach a sleep before the answer comes."""
    using = found.selection.using
    due_times = ready_phases.due_times_by_phase(found.job_ids, using=using)
    confirm("\n".join([_describe_count(found), *_describe_ended_waits(due_times)]))
    sleeping_ids = due_times.get("sleeping", {})
    others = replace(
        found,
        job_ids=[job_id for job_id in found.job_ids if job_id not in sleeping_ids],
        selection=found.selection.narrowed_to(~ready_phases.is_sleeping(clock.read(using))),
    )
    return others.change(**how).results | replace(found, job_ids=list(sleeping_ids)).change(**how).results


def pause_or_resume(verb: str, target: dict[str, str], *, actor: str, using: str) -> Report:
    """Pause or resume a queue or a job name. ``target`` has the key "queue" or "name"."""
    result = _OPERATIONS[verb](**target, actor=actor, using=using)
    [(kind, name)] = target.items()
    if kind == "name" and result not in _CHANGED:
        resolve_job_name(name, using=using)  # only now, because a pause can outlast its handler and jobs
    text = f"{'Queue' if kind == 'queue' else 'Job name'} {quote_if_unprintable(name)}: {result.value}"
    return Report(text, {**target, "result": result.value}, result in _CHANGED)


def _describe_count(found: counted.CountedJobs) -> str:
    return f"{_count_jobs(len(found.job_ids))} will be {_PARTICIPLES[found.selection.verb]}."


def _describe_change(found: counted.CountedJobs, *, is_done: bool) -> str:
    verb = found.selection.verb
    sentences = [_describe_count(found)]
    if is_done:
        sentences.append("Their children will run, and get no output from them.")
    elif (descendants := found.count_descendants()).number:
        sentences.append(_describe_descendants(descendants, "requeued" if verb == "requeue" else "cancelled"))
    return " ".join(sentences)


def _describe_ended_waits(due_times: ready_phases.DueTimesByPhase) -> Iterator[str]:
    """Yield a line for each kind of wait that "run now" would end, with the jobs' number and due times."""
    for phase, effect in _EFFECT_OF_RUN_NOW.items():
        if times := due_times.get(phase, {}).values():
            span = " to ".join(dict.fromkeys(map(format_time, (min(times), max(times)))))
            yield f"  {len(times):,} {phase or 'waiting'}, due {span}: {effect}"
    if "retrying" in due_times and due_times.keys() - {"retrying", "due"}:
        yield "To hurry only the retries, use --state retrying."


def _describe_descendants(count: cascades.DescendantCount, fate: str) -> str:
    return f"{'' if count.exact else 'At least '}{_count_jobs(count.number)} after them will be {fate} too."


def _count_jobs(number: int) -> str:
    return f"{number:,} job{'' if number == 1 else 's'}"


def _summarize(job_ids: list[UUID], results: Mapping[UUID, Enum], *, absent: str) -> dict[str, Any]:
    """Return each job's result, and the counts by result. ``absent`` stands for a job that has none."""
    by_id = dict.fromkeys(map(str, job_ids), absent) | {str(pk): each.value for pk, each in results.items()}
    return {"counts": dict(Counter(by_id.values())), "results": by_id}
