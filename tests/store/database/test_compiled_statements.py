"""Statements that are compiled once do what the ORM does, with the values of each call."""

from __future__ import annotations

from decimal import Decimal
from uuid import uuid4

import pytest
from django.db import IntegrityError, connection, transaction
from django.db.models import Value
from django.test.utils import CaptureQueriesContext

from django_backwave.core.states import JobState
from django_backwave.models import Job, Tag
from django_backwave.store.database import clock, compiled
from django_backwave.store.database.compiled import compile_insert, compile_select, compile_update
from django_backwave.store.database.locking import skip_locked
from tests.support.factories import NOW, job_row, now_plus, ready_job, second_connection

pytestmark = pytest.mark.django_db

HOSTILE = ["%s", "%(a)s", "100%", "'; --", "\\", "é😀"]


def _due_jobs_queryset(ids, others, due, *, using):
    jobs = Job.objects.using(using).filter(pk__in=ids, due_at__lte=due).exclude(name__in=others)
    return jobs.order_by("pk").values_list("pk", "name", "due_at", "payload")


@compiled.cached_statement
def compile_job_select(ids, others, due, *, using):
    return compile_select(_due_jobs_queryset(ids, others, due, using=using))


@compiled.cached_statement
def compile_job_update(ids, values, *, using):
    return compile_update(Job.objects.using(using).filter(pk__in=ids), **values)


@compiled.cached_statement
def compile_tag_insert(rows, *, using):
    return compile_insert([Tag(**each) for each in rows], using=using)


@pytest.mark.parametrize("use_tz", [True, False])
def test_each_call_returns_what_the_orm_returns(settings, use_tz):
    settings.USE_TZ = use_tz
    ids = [ready_job(name=name, run_after=now_plus(n)).pk for n, name in enumerate(HOSTILE)]
    calls = [
        (ids, [], now_plus(99)),
        (tuple(ids[:3]), HOSTILE[:1], now_plus(99)),
        (set(ids), HOSTILE[1:5], now_plus(99)),
        (ids, HOSTILE[:1], now_plus(1)),
        (ids, [], Value(now_plus(2))),
        (ids, [], clock.current_time("default", now_plus(3))),
        ([], HOSTILE, now_plus(99)),
    ]

    answers = [compile_job_select(*call, using="default") for call in calls]

    assert [len(each) for each in answers] == [6, 2, 2, 1, 3, 4, 0]
    assert answers == [
        list(_due_jobs_queryset(*call[:2], getattr(call[2], "value", call[2]), using="default"))
        for call in calls
    ]


def test_a_statement_is_built_once_for_each_shape():
    built = []

    @compiled.cached_statement
    def named(ids, key, *, column, using):
        built.append(column)
        return compile_select(Job.objects.using(using).filter(pk__in=ids, key=key).values_list(column))

    jobs = [ready_job(name=f"job{n}", priority=n) for n in range(3)]
    ids = [job.pk for job in jobs]

    assert named(ids[:1], None, column="name", using="default") == [("job0",)]
    assert sorted(named(ids[1:], None, column="name", using="default")) == [("job1",), ("job2",)]
    assert built == ["name"]
    assert named(ids, "k", column="name", using="default") == []
    assert named(ids[2:], None, column="priority", using="default") == [(2,)]
    assert built == ["name", "name", "priority"]


def test_an_update_writes_each_calls_values_and_counts_its_rows():
    first, second = ready_job(), ready_job()

    for job, text, state, at in (
        (first, "%s", JobState.WAITING, NOW),
        (second, "b", JobState.CANCELLED, None),
    ):
        values = {"cause": text, "state": state, "finished_at": at}
        assert compile_job_update([job.pk, uuid4()], values, using="default") == 1

    assert [(each.cause, each.state, each.finished_at) for each in map(job_row, (first, second))] == [
        ("%s", JobState.WAITING, NOW),
        ("b", JobState.CANCELLED, None),
    ]


def test_empty_input_runs_no_query():
    with CaptureQueriesContext(connection) as sent:
        assert compile_job_select([], [], NOW, using="default") == []
        assert compile_job_update(set(), {"cause": "x"}, using="default") == 0
        assert compile_tag_insert((), using="default") == 0

    assert not sent.captured_queries


def test_a_failed_write_marks_the_transaction_as_the_orm_does():
    tag = {"job_id": ready_job().pk, "key": "k", "value": "v"}
    with transaction.atomic():
        assert compile_tag_insert((tag, tag | {"value": "w"}), using="default") == 2
        with pytest.raises(IntegrityError):
            compile_tag_insert((tag,), using="default")

        assert transaction.get_rollback()


def test_cached_statement_that_captures_the_current_time_fails_in_tests():
    @compiled.cached_statement
    def due(*, using):
        return compile_select(
            Job.objects.using(using).filter(due_at__lte=clock.current_time(using)).values_list("pk")
        )

    with pytest.raises(AssertionError, match="compiled once"):
        due(using="default")


def test_a_value_of_an_unknown_type_is_refused():
    with pytest.raises(TypeError, match="Decimal"):
        compile_job_update([uuid4()], {"cause": Decimal(1)}, using="default")


@pytest.mark.django_db(transaction=True)
@pytest.mark.only_on("postgres", "mysql")
def test_cached_locking_select_requires_a_transaction_on_every_call():
    @compiled.cached_statement
    def lock(ids, *, using):
        return compile_select(
            skip_locked(Job.objects.using(using).filter(pk__in=ids), using=using).values_list("pk")
        )

    ids = [ready_job().pk]
    with transaction.atomic():
        assert lock(ids, using="default") == [tuple(ids)]

    with pytest.raises(transaction.TransactionManagementError):
        lock(ids, using="default")


@pytest.mark.django_db(transaction=True)
def test_a_read_of_readable_rows_runs_on_a_new_connection():
    @compiled.cached_statement
    def names(*, using):
        return compile_select(Job.objects.using(using).readable().values_list("name"))

    ready_job(name="kept")
    for _ in range(2):
        with second_connection() as other:
            assert names(using=other) == [("kept",)]
