"""Stops a job that has begun to undo its work from resuming that work, as after a deploy or a requeue."""

from collections.abc import Collection, Mapping
from itertools import zip_longest

from django_backwave.core.steps import StepRecord, base_name_of


def find_skipped_failure(name: str, known: Mapping[str, StepRecord], reached: Collection[str]) -> str | None:
    """Return why the step ``name`` must not run, if the handler now skips a step that failed earlier.

    The job may already have undone its work because of that failure, and must not continue the work too.
    ``known`` has the recorded steps in the order in which they began, and ``reached`` the names of those that
    this attempt has passed. The returned text completes the sentence "it has recorded the step ...".
    """
    steps = list(known.values())
    for step, following in zip_longest(steps, steps[1:]):
        if step.name in reached:
            continue
        if step.detail.get("after_error"):
            return (
                f"{step.name!r} after an error that it has not met this time, and now it would run {name!r} "
                "as well. It can only start afresh, as a new job"
            )
        # Skipping a step is no conflict if it did not fail, or if it is one item of a loop. Nor is it if the
        # handler has reached the step that came next: a deploy has then just removed the failed step.
        if (
            step.error is None
            or base_name_of(step.name) != step.name
            or (following and following.name in reached)
        ):
            continue
        # Refuse only a step that was declared when the failure happened. A step added since then may run.
        if base_name_of(name) in step.detail.get("words", [base_name_of(name)]):
            return (
                f"{step.name!r} as failed, and now comes to {name!r} without passing that failure, so both "
                "branches would run. Put the steps back into their old order"
            )
    return None
