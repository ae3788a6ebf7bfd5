"""Checks for unfinished jobs that have recorded a step which their handler no longer declares."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from itertools import batched
from uuid import UUID

from django_backwave.core.states import UNFINISHED
from django_backwave.core.steps import PREFIX, base_name_of
from django_backwave.features.steps.store import marks as steps
from django_backwave.models import Job
from django_backwave.monitoring.doctor.results import CheckLimits, CheckResult, Severity, format_count
from django_backwave.why_messages import join_first_names

#: The check reads this many times ``CheckLimits.rows``, because perhaps only a few of the started jobs
#: have steps.
ROWS_MULTIPLIER = 100


def check_undeclared_steps(
    declared: Mapping[str, Collection[str]], limits: CheckLimits, *, using: str
) -> Iterator[CheckResult]:
    """Report the unfinished jobs that have recorded a step which their handler no longer declares."""
    found, most, is_truncated = defaultdict[str, set[UUID]](set), limits.rows * ROWS_MULTIPLIER, False
    for state in sorted(UNFINISHED):
        started = Job.objects.using(using).filter(state=state, attempt__gt=0)
        names = dict(started.values_list("pk", "name")[:most])
        is_truncated |= len(names) == most
        for batch in batched((pk for pk, name in names.items() if name in declared), 500):
            marks = steps.step_marks(batch, using)
            for job_id, name in marks.values_list("job_id", "name"):
                if (step_name := base_name_of(name.removeprefix(PREFIX))) not in declared[names[job_id]]:
                    found[f"{step_name!r} of {names[job_id]}"].add(job_id)
    if found:
        words = [
            f"{what} ({format_count(len(ids), 'job')}, such as {min(ids)})"
            for what, ids in sorted(found.items())
        ]
        yield CheckResult(
            check="undeclared-steps",
            severity=Severity.WARNING,
            text="Unfinished jobs have recorded steps that this code does not declare: "
            f"{join_first_names(words)}.",
            remedy="Leave each name in steps= until those jobs have ended. Otherwise they are held back when "
            "they wake; without any steps= they start from the top.",
        )
    elif is_truncated and any(declared.values()):
        text = f"Only {most:,} unfinished jobs of a state were checked."
        yield CheckResult(check="undeclared-steps", severity=Severity.NOTE, text=text, remedy="Raise --rows.")
