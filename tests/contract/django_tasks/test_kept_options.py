"""A `@task`'s result keeps the `run_after` and the `backend` of its enqueue."""

from datetime import timedelta

import pytest
from django.tasks import task
from django.tasks.signals import task_finished, task_started
from django.utils import timezone

from django_backwave import enqueue_many, job
from django_backwave.models import Job
from django_backwave.testing import run_jobs, virtual_clock

pytestmark = pytest.mark.django_db

OURS = {"BACKEND": "django_backwave.BackWaveBackend"}
HOUR = timedelta(hours=1)


@pytest.fixture(autouse=True)
def _two_backends_and_a_virtual_clock(db, settings):
    settings.TASKS = {"default": OURS, "second": OURS}
    with virtual_clock():
        yield


def return_run_after_at_the_second_attempt(context):
    if context.attempt == 1:
        raise OSError
    return context.task_result.task.run_after.isoformat()


def return_headers(context):
    return context.headers


def fail():
    raise OSError


def do_nothing(): ...


@job
def react(job_id): ...


def language_header(task):
    return {"language": "de"}


@pytest.mark.parametrize("use_tz", [True, False])
@pytest.mark.parametrize("offset", [HOUR, -HOUR], ids=["future", "past"])
def test_run_after_is_the_same_in_a_retry_and_after_the_end(settings, use_tz, offset):
    settings.USE_TZ = use_tz
    due = timezone.now() + offset
    report = task(takes_context=True)(return_run_after_at_the_second_attempt)
    result = report.using(run_after=due).enqueue()

    run_jobs(until=2 * HOUR, raise_errors=False)

    stored = report.get_result(result.id)
    assert stored.return_value == due.isoformat()
    assert stored.task.run_after == due


def test_each_job_of_a_batch_keeps_its_run_after():
    due = timezone.now() + HOUR
    enqueue_many(task(do_nothing).using(run_after=due), [((), {})] * 2)

    assert [run.result.task.run_after for run in run_jobs(until=2 * HOUR)] == [due, due]


def test_signals_and_the_stored_result_have_the_second_alias():
    aliases = []

    def note_alias(task_result, **_):
        aliases.append((task_result.backend, task_result.task.backend))

    defined = task(do_nothing)
    result = defined.using(backend="second").enqueue()
    task_started.connect(note_alias)
    task_finished.connect(note_alias)
    try:
        run_jobs()
    finally:
        task_started.disconnect(note_alias)
        task_finished.disconnect(note_alias)

    assert aliases == [("second", "second")] * 2
    assert defined.get_result(result.id).backend == "second"


def test_a_task_still_runs_after_its_alias_was_removed(settings):
    task(do_nothing).using(backend="second").enqueue()
    settings.TASKS = {"default": OURS}

    assert run_jobs()[0].result.backend == "default"


def test_nothing_is_stored_for_a_job_or_for_a_task_without_these_options():
    task(backend="second")(do_nothing).enqueue()
    job(fail).using(run_after=HOUR).enqueue()

    assert [each.headers for each in Job.objects.all()] == [None, None]


def test_a_handler_sees_only_the_headers_of_hooks(settings):
    settings.BACKWAVE = {"ON_ENQUEUE": [f"{__name__}.language_header"]}
    task(takes_context=True)(return_headers).using(backend="second").enqueue()

    assert run_jobs()[0].result.return_value == {"language": "de"}


def test_the_reaction_to_a_dead_letter_does_not_inherit_the_options(settings):
    options = {"tasks": {f"{__name__}.fail": {"max_attempts": 1}}}
    settings.TASKS = {"default": OURS | {"OPTIONS": options}, "second": OURS}
    settings.BACKWAVE = {"ON_DEAD_LETTER": f"{__name__}.react"}
    task(fail).using(run_after=timezone.now() - HOUR, backend="second").enqueue()

    _, reaction = run_jobs(raise_errors=False)

    assert reaction.result.task.run_after is None
    assert reaction.result.backend == "default"


@pytest.mark.parametrize("stored", [7, {"run_after": "soon"}, {"run_after": 7}, {"backend": []}], ids=str)
def test_damaged_options_count_as_none(stored):
    task(do_nothing).enqueue()
    Job.objects.update(headers={"backwave-task": stored})

    [run] = run_jobs()

    assert (run.result.task.run_after, run.result.backend) == (None, "default")
