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
from django_backwave.monitoring.reads import ready_phases
from django_backwave.operations import by_id, counted
from django_backwave.operations.effects import Effect, Effects, predict_effects
from django_backwave.store.database import clock
from django_backwave.store.operate.actions import CancelDetail, public_result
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
    "cancel": by_id.cancel_in_detail,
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


#: The ends of the sentences that begin with a number of jobs.
_EFFECT_TEXTS = {
    Effect.CANCELLED: "after them will be cancelled too.",
    Effect.WAIT_FAILS: "waiting for these parts will be dead-lettered, unless StepFailed is caught.",
    Effect.UNBLOCKED: "after them can run without them, and get no output from them.",
    Effect.AFTER_FAILED_WAIT: "after such a dead letter will be cancelled, or run without it.",
    Effect.MOVES_UP: "later in their sequences can run without them.",
    Effect.RESTORED: "after them will be requeued too.",
    Effect.STAYS_CANCELLED: "after them will stay cancelled.",
    Effect.WAITS_AGAIN: "after them will wait for the requeued work.",
}


def change_named(verb: counted.Verb, job_ids: list[UUID], *, using: str | None, **how: Any) -> Report:
    """Change the jobs with these ids, and report each one's result."""
    effects, awaiting_ids = Effects(), list[UUID]()
    for alias, ids in ({using: job_ids} if using else placement.group_by_database(job_ids)).items():
        effects |= predict_effects(verb, ids, how, for_answer=True, using=alias)
        if verb == "run_now":
            awaiting_ids += ready_phases.due_times_by_phase(ids, using=alias).get("awaiting-event", ())
    results = _OPERATIONS[verb](job_ids, using=using, **how)
    effects = effects.not_covered_by(verb, results)
    refused = {job_id for job_id in job_ids if results.get(job_id) not in _CHANGED}
    # Such a job had already finished, as the JSON and the exit code say. But its cause was changed.
    unchanged = {job_id for job_id in refused if results.get(job_id) is not CancelDetail.KEPT_CANCELLED}
    lines = [
        f"{job_id}: {label}{', so nothing was changed' if UUID(job_id) in unchanged else ''}"
        for job_id, label in _label_results(job_ids, results, absent="not found").items()
    ]
    lines += (f"{job_id} {_EFFECT_OF_RUN_NOW['awaiting-event']}" for job_id in awaiting_ids)
    lines += _describe_effects(effects)
    return Report("\n".join(lines), _summarize(job_ids, results, effects, absent="not found"), not refused)


def change_matching(selection: counted.Selection, *, confirm: Callable[[str], None], **how: Any) -> Report:
    """Count the jobs that match, pass a description of the change to ``confirm``, and change those jobs."""
    found, absent = selection.count(), "no longer matching"
    results: dict[UUID, Enum] = {}
    shown = effects = Effects()
    if found.job_ids and selection.verb == "run_now":
        results = _confirm_and_run_now(found, confirm=confirm, **how)
    elif found.job_ids:
        shown = predict_effects(selection.verb, found.job_ids, how, using=selection.using)
        confirm(" ".join([_describe_count(found), *_describe_effects(shown)]))
        results, effects = found.change(**how)
    has_other_effects = effects.counts() != shown.not_covered_by(selection.verb, results).counts()
    results = {**found.left_out, **results}
    lines = [] if found.job_ids else [f"No job that matches can be {_PARTICIPLES[selection.verb]}."]
    counts = Counter(_label_results(found.job_ids, results, absent=absent).values())
    lines += (f"{label}: {count:,}" for label, count in counts.items())
    if has_other_effects:
        lines.append("The jobs after them have changed since the count.")
        lines += _describe_effects(effects)
    return Report("\n".join(lines), _summarize(found.job_ids, results, effects, absent=absent))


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


def _describe_ended_waits(due_times: ready_phases.DueTimesByPhase) -> Iterator[str]:
    """Yield a line for each kind of wait that "run now" would end, with the jobs' number and due times."""
    for phase, effect in _EFFECT_OF_RUN_NOW.items():
        if times := due_times.get(phase, {}).values():
            span = " to ".join(dict.fromkeys(map(format_time, (min(times), max(times)))))
            yield f"  {len(times):,} {phase or 'waiting'}, due {span}: {effect}"
    if "retrying" in due_times and due_times.keys() - {"retrying", "due"}:
        yield "To hurry only the retries, use --state retrying."


def _describe_effects(effects: Effects) -> list[str]:
    sentences = [
        f"{'At least ' if effect in effects.undercounted else ''}{_count_jobs(count)} {_EFFECT_TEXTS[effect]}"
        for effect, count in effects.counts().items()
    ]
    if sentences and effects.depends_on_running_job:
        sentences.append("If a running job succeeds before it stops, the jobs after it go on as usual.")
    return sentences


def _count_jobs(number: int) -> str:
    return f"{number:,} job{'' if number == 1 else 's'}"


def _label_results(job_ids: list[UUID], results: Mapping[UUID, Enum], *, absent: str) -> dict[str, str]:
    """Return each job's result as text. ``absent`` stands for a job that has none."""
    return dict.fromkeys(map(str, job_ids), absent) | {str(pk): each.value for pk, each in results.items()}


def _summarize(
    job_ids: list[UUID], results: Mapping[UUID, Enum], effects: Effects, *, absent: str
) -> dict[str, Any]:
    """Return the data for ``--json``, which has the results of the public API."""
    labels = _label_results(job_ids, {pk: public_result(each) for pk, each in results.items()}, absent=absent)
    is_exact = Effect.CANCELLED not in effects.undercounted
    cancelled = {"number": len(effects.jobs_with(Effect.CANCELLED)), "exact": is_exact}
    return {"counts": dict(Counter(labels.values())), "results": labels, "cancelled_descendants": cancelled}
