"""An operation on many jobs says which filter may be why it has matched nothing."""

import pytest

from django_backwave import GiveUp, JobState, job, operations
from django_backwave.models import Job
from django_backwave.testing import run_jobs

pytestmark = pytest.mark.django_db


class CardDeclined(Exception):
    pass


@job(max_attempts=1)
def rebill(gives_up):
    if gives_up:
        raise GiveUp("No use in another try, nor in a Refund") from CardDeclined("stolen")
    raise ConnectionError


@pytest.fixture(autouse=True)
def _dead_letters(caplog):
    for gives_up in (True, False):
        rebill.using(tags=["urgent", "batch-1", ("customer", "1007")]).enqueue(gives_up)
    run_jobs(raise_errors=False)
    Job.objects.update(lane="payments/shop:17")


def logged_name_warnings(caplog):
    return [each.getMessage() for each in caplog.records if each.name == "django_backwave.names"]


@pytest.mark.parametrize(
    "operation", [operations.requeue_matching, operations.discard_matching, operations.cancel_matching]
)
def test_an_unknown_queue_and_job_name_get_a_warning_each(caplog, operation):
    assert not operation(queue="defualt", name="rebill").counts

    assert logged_name_warnings(caplog) == [
        "action=unknown_name kind=queue value=defualt: did you mean 'default'?",
        f"action=unknown_name kind=name value=rebill: did you mean {rebill.job_name!r}?",
    ]


@pytest.mark.parametrize("absent", [{"error": "Timeout"}, {"tag": ("customer", "8")}, {"lane": "crm/shop:8"}])
def test_unmatched_error_tag_or_lane_filter_logs_no_warning(caplog, absent):
    assert not operations.requeue_matching(**absent).counts

    assert logged_name_warnings(caplog) == []


@pytest.mark.parametrize(
    ("operation", "state"),
    [(operations.requeue_matching, JobState.SUCCEEDED), (operations.cancel_matching, JobState.DEAD_LETTERED)],
)
def test_a_state_that_can_never_match_changes_nothing(caplog, operation, state):
    assert not operation(state=state).counts

    assert logged_name_warnings(caplog) == []


@pytest.mark.parametrize("operation", [operations.requeue_matching, operations.discard_matching])
def test_scan_by_finish_time_refuses_a_job_id_as_its_cursor(operation):
    dead = Job.objects.filter(state=JobState.DEAD_LETTERED).first()

    with pytest.raises(ValueError, match="got the job id"):
        operation(state=JobState.DEAD_LETTERED, before=dead.pk)


def test_zero_slices_requeues_nothing_and_returns_a_cursor_to_continue():
    nothing = operations.requeue_matching(state=JobState.DEAD_LETTERED, slices=0)

    assert (nothing.counts, nothing.before is None) == ({}, False)
    assert operations.requeue_matching(state=JobState.DEAD_LETTERED, before=nothing.before).counts


@pytest.mark.parametrize(
    "right",
    [
        {"error": "GiveUp"},
        {"error": "builtins.ConnectionError"},
        {"tag": "urgent"},
        {"tag": ("customer", "1007")},
        {"lane": "payments"},
        {"lane": "payments/shop:17"},
        {"state": JobState.DEAD_LETTERED},
    ],
)
def test_valid_filter_logs_no_warning_once_all_its_jobs_are_requeued(caplog, right):
    assert operations.requeue_matching(**right).counts
    assert not operations.requeue_matching(**right).counts

    assert logged_name_warnings(caplog) == []
