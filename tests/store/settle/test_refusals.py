"""What a settle keeps if the database refuses a part of an outcome, and how it bounds its statements."""

import json

import pytest
from django.db import connection

from django_backwave.core.outcome import ErrorInfo, Failed, InDoubt, Released, Snoozed, Succeeded
from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Job, Tag
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.database.refused_text import SAFE_STATEMENT_BYTES
from django_backwave.store.reads.lookups import is_attempt_recorded
from django_backwave.store.settle.atomic import CompletionState, atomic_job_transaction
from django_backwave.store.settle.settle import settle_and_claim
from tests.app.models import Entry
from tests.store.settle.support import UNSTORABLE_SUCCESS, UNSTORABLE_TEXT, refusing_unstorable_text
from tests.support.factories import (
    ERROR,
    FAILED,
    LEASE,
    NOW,
    OTHER_WORKER,
    SUCCEEDED,
    WORKER,
    attempts_of,
    claim_again,
    claimed_job,
    job_row,
    make_report,
    settle_reports,
)

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("each_engine")]

APPLIED = SettleVerdict.APPLIED


def complete_atomically(report):
    with atomic_job_transaction(
        CompletionState(), report.job, worker=WORKER, report=lambda: report, using="default", now=NOW
    ):
        Entry.objects.create(key=str(report.job.job_id), value="written")


@pytest.mark.parametrize(
    ("final", "state"), [(True, JobState.DEAD_LETTERED), (False, JobState.READY)], ids=["final", "retried"]
)
def test_failure_refused_in_every_form_is_retried_only_if_it_was_to_be(final, state):
    job = claimed_job()
    error = ErrorInfo(class_path="shop.Error", message=UNSTORABLE_TEXT, traceback="")

    with refusing_unstorable_text():
        assert settle_reports(make_report(job, Failed(error, final=final))) == [SettleVerdict.REFUSED]

    assert (job_row(job).job_state, job_row(job).failures) == (state, 1)


def test_refused_tags_are_left_out_and_the_success_keeps_its_history(caplog):
    job = claimed_job()

    with refusing_unstorable_text():
        assert settle_reports(make_report(job, tags=(("kind", UNSTORABLE_TEXT),))) == [APPLIED]

    assert job_row(job).job_state is JobState.SUCCEEDED
    assert ([each.outcome for each in attempts_of(job)], Tag.objects.count()) == (["succeeded"], 0)
    assert "left_out=tags,progress error=DataError" in caplog.text


def test_resent_success_that_was_dead_lettered_is_not_reported_as_applied():
    report = make_report(claimed_job(), UNSTORABLE_SUCCESS)
    with refusing_unstorable_text():
        settle_reports(report)

    assert settle_reports(report._replace(sent_before=True)) == [SettleVerdict.REFUSED]


def test_conflicting_attempt_row_lets_an_atomic_job_commit(caplog):
    job = claimed_job()
    Attempt.objects.create(job_id=job.job_id, number=1, worker="by hand", finished_at=NOW, outcome="failed")

    complete_atomically(make_report(job))

    assert (job_row(job).job_state, Entry.objects.count()) == (JobState.SUCCEEDED, 1)
    assert "left_out=history error=IntegrityError" in caplog.text


class TestOutcomeWithoutAnAttemptRow:
    @pytest.mark.parametrize("outcome", [SUCCEEDED, FAILED, Failed(ERROR, final=True), Snoozed(5)])
    def test_resent_report_is_recognized_by_the_jobs_row(self, outcome):
        report = make_report(claimed_job(), outcome)
        settle_reports(report)
        Attempt.objects.all().delete()
        before = Job.objects.values().get()

        assert settle_reports(report._replace(sent_before=True)) == [APPLIED]
        assert Job.objects.values().get() == before
        assert is_attempt_recorded(report.job.key, worker=WORKER, using="default")

    def test_commit_in_doubt_is_recognized_as_landed(self):
        job = claimed_job()
        complete_atomically(make_report(job))
        Attempt.objects.all().delete()

        assert settle_reports(make_report(job, InDoubt(ERROR))) == [SettleVerdict.LANDED]

    def test_another_attempts_success_is_not_taken_for_this_one(self):
        first = claimed_job()
        settle_reports(make_report(first, Released()))
        second = claim_again(first, worker=OTHER_WORKER)
        settle_reports(make_report(second), worker=OTHER_WORKER)
        Attempt.objects.all().delete()

        assert settle_reports(make_report(first, sent_before=True)) == [SettleVerdict.STALE]
        assert settle_reports(make_report(first, InDoubt(ERROR))) == [SettleVerdict.STALE]


@pytest.mark.parametrize("with_claim", [False, True], ids=["settle", "settle and claim"])
def test_much_text_is_written_in_statements_of_bounded_size(with_claim):
    # Escaping in SQL doubles these quotes, so counting characters would not be enough.
    text = "'" * 30_000
    outcomes = [Failed(ErrorInfo(class_path="shop.Error", message=str(n), traceback=text)) for n in range(30)]
    outcomes += [Succeeded(json.dumps([n, text])) for n in range(30)]
    reports = [make_report(claimed_job(), outcome) for outcome in outcomes]
    quotes_per_statement = []

    def count_quotes(execute, sql, params, many, context):
        values = params.values() if isinstance(params, dict) else params or ()
        quotes_per_statement.append(sum(each.count("'") for each in values if isinstance(each, str)))
        return execute(sql, params, many, context)

    with connection.execute_wrapper(count_quotes):
        if with_claim:
            request = ClaimRequest(queue="default", limit=1, slots=1, lease=LEASE)
            verdicts, _ = settle_and_claim(
                reports, request, worker=WORKER, unroutable_grace=60.0, using="default", now=NOW
            )
            verdicts = list(verdicts.values())
        else:
            verdicts = settle_reports(*reports)

    assert verdicts == [APPLIED] * 60
    assert sum(quotes_per_statement) >= 60 * len(text)
    assert 2 * max(quotes_per_statement) <= SAFE_STATEMENT_BYTES
