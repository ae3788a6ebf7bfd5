"""The check for steps that the code no longer declares."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from itertools import batched
from uuid import UUID

from django_backwave.base.why_messages import listed
from django_backwave.core.states import UNFINISHED
from django_backwave.core.steps import PREFIX, word_of
from django_backwave.features.steps.store import marks as steps
from django_backwave.models import Job
from django_backwave.monitoring.doctor_checks.results import Limits, Result, Severity, counted

#: The check reads this many times ``Limits.rows``, because perhaps only a few of the started jobs have steps.
MORE = 100


def check_words(declared: Mapping[str, Collection[str]], limits: Limits, *, using: str) -> Iterator[Result]:
    """Report the unfinished jobs that have recorded a step which their handler no longer declares."""
    found, most, is_cut = defaultdict[str, set[UUID]](set), limits.rows * MORE, False
    for state in sorted(UNFINISHED):
        begun = Job.objects.using(using).filter(state=state, attempt__gt=0)
        names = dict(begun.values_list("pk", "name")[:most])
        is_cut |= len(names) == most
        for batch in batched((pk for pk, name in names.items() if name in declared), 500):
            marks = steps.of(batch, using)
            for job_id, name in marks.values_list("job_id", "name"):
                if (word := word_of(name.removeprefix(PREFIX))) not in declared[names[job_id]]:
                    found[f"{word!r} of {names[job_id]}"].add(job_id)
    if found:
        words = [
            f"{what} ({counted(len(ids), 'job')}, such as {min(ids)})" for what, ids in sorted(found.items())
        ]
        yield Result(
            check="undeclared-steps",
            severity=Severity.WARNING,
            text=f"Unfinished jobs have recorded steps that this code does not declare: {listed(words)}.",
            remedy="Leave each name in steps= until those jobs have ended. Otherwise they are held back when "
            "they wake; without any steps= they start from the top.",
        )
    elif is_cut and any(declared.values()):
        text = f"Only {most:,} unfinished jobs of a state were checked."
        yield Result(check="undeclared-steps", severity=Severity.NOTE, text=text, remedy="Raise --rows.")
