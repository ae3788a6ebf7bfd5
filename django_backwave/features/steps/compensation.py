"""Stops a job that has begun to undo its work from resuming that work, as after a deploy or a requeue."""

from collections.abc import Collection, Mapping
from itertools import zip_longest

from django_backwave.core.steps import StepRecord, base_name_of


def find_branch_conflict(name: str, known: Mapping[str, StepRecord], reached: Collection[str]) -> str | None:
    """Return why a step must not run, if the handler has bypassed a failure that an earlier attempt met.

    ``known`` has the steps in the order in which they began. The text completes the sentence "it has recorded
    the step ...".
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
        # A loop may skip an item that has failed. And if the handler has reached the step that followed the
        # failure, a deploy has removed the failed step, and the job is still on the same branch.
        if (
            step.error is None
            or base_name_of(step.name) != step.name
            or (following and following.name in reached)
        ):
            continue
        # A newly added step runs for all jobs.
        if base_name_of(name) in step.detail.get("words", [base_name_of(name)]):
            return (
                f"{step.name!r} as failed, and now comes to {name!r} without passing that failure, so both "
                "branches would run. Put the steps back into their old order"
            )
    return None
