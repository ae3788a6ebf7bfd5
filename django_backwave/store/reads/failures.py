"""Reads the error class of a job's last attempt. Unlike the error's message, the class is not sensitive."""

import re
from collections.abc import Sequence
from uuid import UUID

from django.db.models import Case, F, OuterRef, Q, Subquery, Value, When
from django.db.models.functions import StrIndex, Substr
from django.db.models.lookups import Regex

from django_backwave.core.bounds import NAME_LENGTH
from django_backwave.core.celery import RETRY
from django_backwave.core.outcome import short_class_name
from django_backwave.core.states import AttemptOutcome
from django_backwave.core.tally import ABANDONED
from django_backwave.core.text.storable_text import stored_forms
from django_backwave.models import Attempt, Job
from django_backwave.models.fields import ExactTextField
from django_backwave.models.readable import Readable


def last_errors(jobs: Sequence[Job], *, using: str) -> dict[UUID, str]:
    """Return the short error class of each job's last attempt; empty if that had no error."""
    attempts = last_attempts(jobs, using=using)
    return {
        pk: short_class_name(path) for pk, path in attempts.values_list("job_id", error_class_expression())
    }


def last_outcomes(jobs: Sequence[Job], *, using: str) -> dict[UUID, str]:
    """Return the outcome of each job's last attempt."""
    attempts = last_attempts(jobs, using=using)
    return dict(attempts.values_list("job_id", "outcome"))


def last_attempts(jobs: Sequence[Job], *, using: str) -> Readable[Attempt]:
    """Return the record of each job's last attempt."""
    last = Q(pk__in=())
    for job in jobs:
        last |= Q(job_id=job.pk, number=job.attempt)
    return Attempt.objects.using(using).filter(last)


def abandonment_messages(job_id: UUID, *, using: str) -> dict[int, str]:
    """Return what is known about the end of a job's abandoned attempts, by their numbers.

    Only this package writes such a message, so it is not sensitive either.
    """
    attempts = Attempt.objects.using(using).filter(job_id=job_id, outcome=AttemptOutcome.ABANDONED.value)
    return dict(attempts.exclude(message="").values_list("number", "message"))


def is_class_name(text: object) -> bool:
    """Whether a value is a string that can be a class's short name or its dotted path."""
    return isinstance(text, str) and len(text) <= NAME_LENGTH and all(map(str.isidentifier, text.split(".")))


def failed_with(error: str) -> Q:
    """Return the condition that a job's last attempt ended with this error class.

    Raises ValueError if ``error`` is not a valid class name.
    """
    if not is_class_name(error):
        raise ValueError(f"error must be a class name such as 'Order.DoesNotExist', got {error!r:.80}.")
    forms = "|".join(map(re.escape, stored_forms(error)))
    return Q(Regex(last_error_class_subquery(), rf"(^|(^|\.)[^A-Z.][^.]*\.)({forms})$"))


def error_class_expression() -> Case:
    """Return an expression for an attempt's dotted error class; for a Celery retry, the task's exception."""
    names_one = Q(error_class=RETRY, message__startswith="[", message__contains="]")
    return Case(
        When(outcome=AttemptOutcome.ABANDONED.value, then=Value(ABANDONED)),
        When(names_one, then=Substr("message", 2, StrIndex("message", Value("]")) - 2)),
        default=F("error_class"),
        output_field=ExactTextField(),
    )


def last_error_class_subquery() -> Subquery:
    """Return a subquery for the dotted error class of a job's last attempt."""
    # Callers compare this value instead of using EXISTS, for which PostgreSQL may read all attempts.
    return Subquery(
        Attempt.objects.filter(job_id=OuterRef("pk"), number=OuterRef("attempt")).values(
            path=error_class_expression()
        )
    )
