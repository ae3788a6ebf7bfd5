"""Where tasks meet the package's other features."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import date, timedelta
from functools import wraps
from io import StringIO
from threading import Event
from unittest import mock
from unittest.mock import Mock

import pytest
from celery.app.routes import prepare
from celery.local import Proxy
from django.core.management import CommandError, call_command
from django.db import connection, transaction

from django_backwave import why
from django_backwave.core.outcome import ErrorInfo
from django_backwave.core.tally import error_class_of
from django_backwave.models import Attempt, Job
from django_backwave.testing import assert_enqueued, assert_not_enqueued, enqueued_jobs, run_jobs
from tests.admin.conftest import admin_url, staff_client
from tests.monitoring.why.support import register_live_worker

pytestmark = pytest.mark.django_db


@pytest.fixture
def define_task(tasks):
    """Gives the app a task named "extra", in place of the one before."""

    def define(function, **options):
        tasks.app.tasks.pop("extra", None)
        return tasks.app.task(name="extra", shared=False, **options)(function)

    yield define
    tasks.app.tasks.pop("extra", None)


def define_retrying_task(define_task, unique_for, meanwhile=lambda: None, **options):
    """Define a task with a key, whose retry goes on as a new job and fails."""

    def sync(self, page=1):
        if self.request.retries:
            raise KeyError(page)
        meanwhile()
        self.retry(countdown=60, kwargs={"page": 2}, **options)

    return define_task(sync, bind=True, backwave={"key": "sync", "unique_for": unique_for})


@pytest.mark.parametrize("throw", [True, False])
@pytest.mark.parametrize("unique_for", ["unfinished", "unless_failed"])
def test_a_retry_that_goes_on_as_a_new_job_keeps_the_key(define_task, unique_for, throw):
    sync = define_retrying_task(define_task, unique_for, throw=throw)
    sync.delay()
    run_jobs()

    assert sync.delay().state == "REVOKED"
    assert [each.outcome for each in run_jobs(until=timedelta(hours=1), raise_errors=False)] == ["failed"]
    assert sync.delay().state == "PENDING"
    assert sorted(Job.objects.values_list("generation", flat=True)) == [1, 2, 3]


@pytest.mark.parametrize("unique_for", ["unfinished", "forever", 60])
def test_a_retry_in_another_queue_has_no_key(define_task, unique_for):
    define_retrying_task(define_task, unique_for, queue="mail").delay()
    run_jobs()

    assert Job.objects.get(queue="mail").key is None


@pytest.mark.parametrize("unique_for", ["forever", "unfinished", "pending", 60])
def test_a_task_that_replaces_itself_is_no_duplicate(define_task, unique_for):
    def sync(self, page=1):
        return self.replace(self.s(page=2)) if page == 1 else page

    sent = define_task(sync, bind=True, backwave={"key": "sync", "unique_for": unique_for}).delay()
    run_jobs()

    assert sent.result == 2


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.django_db(transaction=True)
def test_a_retry_does_not_wait_for_a_key_that_a_duplicate_holds(define_task):
    sent, ended = Event(), Event()

    def duplicate():
        with closing(connection), transaction.atomic():
            sync.delay()
            sent.set()
            assert ended.wait(90)

    def meanwhile():
        pool.submit(duplicate)
        assert sent.wait(90)

    sync = define_retrying_task(define_task, "unfinished", meanwhile)
    sync.delay()
    with ThreadPoolExecutor(1) as pool:
        run_jobs()
        ended.set()

    assert Job.objects.filter(key=None).count() == 1


def manifest():
    call_command("backwave_manifest", stdout=(out := StringIO()))
    return json.loads(out.getvalue())


def manifest_check_output(before, tmp_path):
    (file := tmp_path / "manifest.json").write_text(json.dumps(before))
    with pytest.raises(CommandError, match="lists jobs that this code breaks"):
        call_command("backwave_manifest", check=file, stderr=(out := StringIO()))
    return out.getvalue()


@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")  # of queue=
def test_the_manifest_has_a_tasks_own_signature_key_and_queue(define_task):
    def export(self, order_id, copies=1): ...

    decorated = wraps(export)(lambda *args, **kwargs: export(*args, **kwargs))
    define_task(decorated, bind=True, autoretry_for=(OSError,), queue="news", backwave={"key": "o{order_id}"})

    jobs = manifest()["jobs"]

    assert jobs["extra"] == {
        "accepts": [],
        "aliases": [],
        "key": "o{order_id}",
        "queue": "news",
        "schema": "backwave.celery/1",
        "signature": "(order_id, copies=...)",
        "takes": {},
    }
    assert [jobs["flaky"][each] for each in ("key", "queue", "signature")] == [
        None,
        "celery",
        "(times, **options)",
    ]


def test_the_manifest_asks_the_routers_without_arguments(tasks):
    def by_tenant(name, args, *_, **__):
        return f"tenant-{args[0]}" if name == "fair" else None

    with mock.patch.object(tasks.app.amqp.router, "routes", prepare([by_tenant, {"add": "archive"}])):
        jobs = manifest()["jobs"]

    assert (jobs["add"]["queue"], jobs["fair"]["queue"]) == ("archive", "(chosen for each call)")


def test_manifest_advice_for_a_renamed_task_omits_job_only_options(tasks, tmp_path):
    before = manifest()
    jobs = before["jobs"]
    job = next(name for name, entry in jobs.items() if name not in tasks.app.tasks)
    jobs["renamed"] = jobs[job] = jobs["add"]

    said = manifest_check_output(before, tmp_path)

    assert "Keep a task with name='renamed' until none waits." in said
    assert f"Keep a task with name={job!r} until none waits." in said
    assert "aliases" not in said
    assert "accepts" not in said


def test_the_manifest_reports_a_job_whose_name_a_task_has_taken(tasks, tmp_path):
    before = manifest()
    before["jobs"]["add"]["schema"] = None

    assert manifest_check_output(before, tmp_path).startswith("add: no job has this name or alias any more")


@pytest.mark.parametrize("by_name", [False, True])
def test_assertions_compare_a_tasks_own_arguments(tasks, by_name):
    task, day = "flaky" if by_name else tasks.flaky, date(2026, 3, 1)
    assert_not_enqueued(task)
    tasks.flaky.delay(0, days=(day, "x" * 2000))  # longer than Celery's spelling of the arguments
    tasks.add.delay(1, 2)

    found = assert_enqueued(task, times=0, days=(day, "x" * 2000))

    assert (found.args, found.kwargs) == ([0], {"days": [day, "x" * 2000]})
    assert [each.id for each in enqueued_jobs(task)] == [assert_enqueued(task, 0, days=mock.ANY).id]
    assert_not_enqueued(task, 0, days=(day, "x" * 1999))
    with pytest.raises(AssertionError, match=r"No job flaky\(1\) waits to run.*\n  flaky\(0, days="):
        assert_enqueued(task, 1)
    with pytest.raises(AssertionError, match="A job flaky waits to run, and none should"):
        assert_not_enqueued(task)
    with pytest.raises(AssertionError, match="The arguments do not fit flaky"):
        assert_not_enqueued(task, 0, 1)
    run_jobs()
    with pytest.raises(AssertionError, match=": succeeded, queue='celery'"):
        assert_enqueued(task)


def test_assert_enqueued_accepts_shared_tasks_and_external_task_names(tasks):
    tasks.app.send_task("billing.charge", [7], {"cents": 990}, serializer="pickle")
    tasks.keyed.delay(7)

    assert_enqueued("billing.charge", 7, cents=990)
    assert_not_enqueued("billing.charge", 8, cents=990)
    assert_enqueued(Proxy(lambda: tasks.keyed), order_id=7)  # what @shared_task returns
    with pytest.raises(TypeError, match="Pass a task"):
        assert_not_enqueued(tasks.keyed.s(7))


def test_admin_and_why_omit_max_attempts_and_backoff_for_celery_tasks(tasks):
    sent, client = tasks.flaky.delay(1, countdown=3000), staff_client("ana", superuser=True)
    run_jobs()
    retried = Job.objects.get()
    tasks.keyed.apply_async([7], time_limit=60)

    page, keyed, listed = (
        client.get(each).text
        for each in (
            admin_url("job", "change", retried.pk),
            admin_url("job", "change", Job.objects.get(name="keyed").pk),
            admin_url("job", "changelist"),
        )
    )

    assert "Its last attempt ended with TaskRetry, and the next is due in" in page
    assert why(sent.id).reasons[0].values["most"] is None
    assert [each for each in (" of 10", "Backoff", "Timeout") if each in page] == []
    assert [each for each in (" of 10", "Backoff", "Timeout") if each in keyed] == ["Timeout"]
    assert "1 failed" in listed
    assert "/10 failed" not in listed


@pytest.mark.parametrize("passes_it", [True, False])
def test_retry_is_displayed_with_the_original_exception_class(tasks, caplog, passes_it):
    sent, client = tasks.unreachable.delay(passes_it), staff_client("ana", "view_job")
    run_jobs()
    attempt = Attempt.objects.get()
    error = ErrorInfo(class_path=attempt.error_class, message=attempt.message, traceback="")

    page = client.get(admin_url("job", "change", attempt.job_id)).text
    listed = client.get(admin_url("job", "changelist"), {"error": "ConnectionError"})

    assert "<code>builtins.ConnectionError</code>" in page
    assert "ended with ConnectionError" in why(sent.id).reasons[0].text
    assert [job.details.error for job in listed.context["cl"].result_list] == ["ConnectionError"]
    assert [each for each in ("TaskRetry", "s3cret") if each in page + listed.text] == []
    assert error_class_of(Mock(error=error)) == "ConnectionError"
    ends = [each for each in caplog.records if getattr(each, "action", None) == "attempt_ended"]
    assert [each.error_class for each in ends] == ["builtins.ConnectionError"]
    # A task's retries are counted by this text, which stored attempts have.
    assert attempt.error_class == "django_backwave.contrib.celery.history.TaskRetry"


def test_why_explains_that_duplicates_and_later_chain_steps_have_no_job(tasks, settings):
    tasks.keyed.delay(7)
    duplicate, later = tasks.keyed.delay(7), (tasks.add.s(1, 2) | tasks.add.s(3)).delay()

    assert "a duplicate by its key" in why(duplicate.id).reasons[0].remedy
    assert "A later step of a chain" in why(later.id).reasons[0].remedy
    settings.BACKWAVE = {}
    assert "Celery" not in why(later.id).reasons[0].remedy


def test_why_advises_no_aliases_for_a_task(tasks):
    sent = tasks.app.send_task("renamed")
    register_live_worker(names=["add"], now=None)

    [said] = why(sent.id).reasons

    assert (said.code, "keep a task with the former name=" in said.remedy) == ("name-unknown", True)


def test_the_admin_finds_a_task_by_an_argument_and_says_how_to_send_it(tasks):
    root = staff_client("root", superuser=True)
    tasks.spell.delay({"order": 4711, "name": "Müller"})
    tasks.spell.delay(["x" * 20] * 100 + [4711, "Müller"])  # too long for Celery's own spelling
    wanted = set(Job.objects.all())
    tasks.spell.apply_async([47110], time_limit=4711)

    for text in ("4711", "müller"):
        assert set(root.get(admin_url("job", "changelist"), {"q": text}).context["cl"].result_list) == wanted
    assert "celery call spell" in root.get(admin_url("job", "enqueue", wanted.pop().pk)).text


def test_a_task_that_sends_its_own_duplicate_is_not_logged_as_a_mistake(define_task, caplog):
    def sync(self):
        return self.delay().state

    sent = define_task(sync, bind=True, backwave={"key": "sync"}).delay()
    run_jobs()

    assert sent.result == "REVOKED"
    assert "kind=own_key" not in caplog.text


def test_backwave_jobs_knows_the_name_of_a_task_without_jobs(define_task):
    def do_nothing(): ...

    define_task(do_nothing)

    call_command("backwave_jobs", "cancel", "--name=extra", "--noinput", stdout=(out := StringIO()))

    assert out.getvalue() == "No job that matches can be cancelled.\n"
