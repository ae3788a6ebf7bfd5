"""Schemas through the API: stored with each job, and no reader gets a job that it would read wrongly."""

from __future__ import annotations

import pickle
from io import StringIO

import pytest
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.tasks.exceptions import TaskResultDoesNotExist, TaskResultMismatch
from django.urls import reverse

from django_backwave import enqueue_many, job, operations
from django_backwave.base.ids import new_id
from django_backwave.client import registry
from django_backwave.client.backend_lookup import default_backend
from django_backwave.core.actions import CancelResult
from django_backwave.core.outcome import Succeeded
from django_backwave.exceptions import BackWaveError, InvalidJob, SchemaMismatch
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.api import handlers
from tests.support.factories import WORKER, claim, make_report, settle_reports

HERE = "tests.client.test_schema.receipt"


def receipt(order_id: int, copies: int = 1) -> int:
    return order_id


def other(order_id: int) -> int:
    return order_id


@pytest.fixture
def deploy_version(monkeypatch):
    """Return a function that puts another version of the code in the place of the one before."""

    def deploy(**options):
        monkeypatch.setattr(registry._registry, "_tasks", {})
        return job(**options)(receipt)

    return deploy


def stored_job_id(schema: str | None) -> str:
    """Return the id of a job of `receipt` that was stored with this schema."""
    result = handlers.echo.enqueue(7)
    Job.objects.filter(pk=result.id).update(name=HERE, schema=schema)
    return result.id


ACCEPTED = [
    ("a", (), "a"),
    ("a", ("b",), "b"),
    ("a", ("b", "c"), "c"),
    ("a", (None,), None),
    (None, (), None),
    (None, ("a",), "a"),
    (None, ("a",), None),
]
REFUSED = [
    ("a", (), "b", "with schema 'a'"),
    ("a", (), "A", "with schema 'a'"),
    ("a", (), None, "with schema 'a'"),
    ("a", ("b",), "c", "with schema 'a' or with schema 'b'"),
    ("a", ("b",), None, "with schema 'a' or with schema 'b'"),
    (None, (), "a", "without a schema"),
    (None, ("a",), "b", "without a schema or with schema 'a'"),
]


@pytest.mark.django_db
class TestWhatIsStored:
    def test_each_job_has_the_schema_of_its_task(self, deploy_version):
        task = deploy_version(schema="receipt/2", accepts=["receipt/1"])

        one = task.enqueue(1)
        many = enqueue_many(task, [((2,), {}), ((3,), {})])

        assert {each.schema for each in (one, *many)} == {"receipt/2"}
        assert set(Job.objects.values_list("schema", flat=True)) == {"receipt/2"}
        assert task.get_result(one.id).schema == "receipt/2"

    def test_task_without_a_schema_stores_null(self):
        assert handlers.echo.enqueue().schema is None
        assert Job.objects.get().schema is None

    def test_schema_is_kept_after_an_attempt_and_a_requeue(self, deploy_version):
        task = deploy_version(schema="receipt/2")
        result = task.enqueue(1)
        [taken] = claim("default", 1, worker=WORKER, lease=60.0, using="default")
        result.cancel()
        settle_reports(make_report(taken), now=None)
        assert taken.schema == "receipt/2"

        result.requeue()
        result.refresh()

        assert result.schema == "receipt/2"

    def test_a_replaced_generation_has_the_schema_of_what_replaced_it(self, deploy_version):
        first = deploy_version(schema="receipt/1", key="k").enqueue(1)

        again = deploy_version(schema="receipt/2", key="k", on_conflict="replace").enqueue(2)

        assert (again.id, again.schema) == (first.id, "receipt/2")

    def test_duplicate_of_a_job_with_another_schema_is_returned_but_cannot_be_read(self, deploy_version):
        """The handle says what it is; it is the output that must not be read wrongly."""
        first = deploy_version(schema="receipt/1", key="k").enqueue(1)
        task = deploy_version(schema="receipt/2", key="k")

        again = task.enqueue(2)

        assert (again.id, again.schema, again.created) == (first.id, "receipt/1", False)
        for read in (
            again.refresh,
            again.wait,
            async_to_sync(again.await_),
            lambda: task.get_result(again.id),
        ):
            with pytest.raises(SchemaMismatch, match="stored with schema 'receipt/1'"):
                read()


@pytest.mark.django_db
class TestReadingResults:
    @pytest.mark.parametrize(("schema", "accepts", "of_job"), ACCEPTED)
    def test_get_result_reads_the_tasks_own_and_accepted_schemas(
        self, deploy_version, schema, accepts, of_job
    ):
        task = deploy_version(schema=schema, accepts=accepts)
        job_id = stored_job_id(of_job)

        result = task.get_result(job_id)
        result.refresh()

        assert (result.id, result.schema) == (job_id, of_job)
        assert async_to_sync(task.aget_result)(job_id).id == job_id

    @pytest.mark.parametrize(("schema", "accepts", "of_job", "takes"), REFUSED)
    def test_get_result_raises_schema_mismatch_for_other_schemas(
        self, deploy_version, schema, accepts, of_job, takes
    ):
        task = deploy_version(schema=schema, accepts=accepts)
        job_id = stored_job_id(of_job)
        own = "without a schema" if of_job is None else f"with schema {of_job!r}"

        with pytest.raises(SchemaMismatch) as caught:
            task.get_result(job_id)
        with pytest.raises(SchemaMismatch) as told:
            async_to_sync(task.aget_result)(job_id)

        assert str(caught.value) == str(told.value)
        assert str(caught.value) == (
            f"Job {job_id}: the job was stored {own}, but {HERE} takes only jobs stored {takes}; use code "
            f"that takes it, for example with accepts=({of_job!r},)."
        )
        assert (caught.value.schema, caught.value.expected) == (of_job, (schema, *accepts))
        assert isinstance(caught.value, BackWaveError)

    def test_schema_mismatch_is_picklable_and_holds_only_the_schemas(self, deploy_version):
        task = deploy_version(schema="a")
        with pytest.raises(SchemaMismatch) as caught:
            task.get_result(stored_job_id("b"))

        again = pickle.loads(pickle.dumps(caught.value))  # noqa: S301 - our own bytes

        assert (str(again), again.schema, again.expected) == (str(caught.value), "b", ("a",))
        assert vars(caught.value) == {"schema": "b", "expected": ("a",)}

    def test_missing_job_and_wrong_task_errors_take_precedence_over_schema_mismatch(self, deploy_version):
        task = deploy_version(schema="a")
        foreign = job(schema="b")(other).enqueue(1)

        with pytest.raises(TaskResultDoesNotExist):
            task.get_result(str(new_id()))
        with pytest.raises(TaskResultMismatch):
            task.get_result(foreign.id)

    def test_refresh_raises_schema_mismatch_and_leaves_the_result_unchanged(self, deploy_version):
        result = deploy_version(schema="a").enqueue(1)
        [taken] = claim("default", 1, worker=WORKER, lease=60.0, using="default")
        settle_reports(make_report(taken, Succeeded('"in other units"')), now=None)
        Job.objects.update(schema="b")

        with pytest.raises(SchemaMismatch, match="stored with schema 'b'"):
            result.refresh()
        with pytest.raises(SchemaMismatch, match="stored with schema 'b'"):
            async_to_sync(result.arefresh)()

        assert (result.schema, result.output, result.is_finished) == ("a", None, False)

    def test_unpickled_result_is_checked_against_the_current_tasks_schema(self, deploy_version):
        kept = pickle.dumps(handlers.echo.enqueue(1))
        result = pickle.loads(kept)  # noqa: S301 - our own bytes
        object.__setattr__(result, "task", deploy_version(schema="new"))

        with pytest.raises(SchemaMismatch, match="stored without a schema"):
            result.refresh()

    def test_refresh_accepts_any_schema_if_the_task_has_none(self):
        result = handlers.echo.enqueue(1)
        Job.objects.update(schema="b")

        result.refresh()

        assert result.schema == "b"

    def test_backend_get_result_accepts_any_schema(self, deploy_version):
        deploy_version(schema="a")
        job_id = stored_job_id("b")

        result = default_backend().get_result(job_id)

        assert (result.schema, result.args) == ("b", [7])
        assert result.cancel() is CancelResult.CANCELLED

    def test_a_handle_gives_no_output_of_another_schema(self, deploy_version):
        """Another release has replaced the generation since, before it ran."""
        result = deploy_version(schema="a").enqueue(1)
        [taken] = claim("default", 1, worker=WORKER, lease=60.0, using="default")
        settle_reports(make_report(taken, Succeeded('"in other units"')), now=None)
        Job.objects.update(schema="b")

        for read in (result.handle.get_result, result.handle.wait, async_to_sync(result.handle.await_)):
            with pytest.raises(SchemaMismatch, match="now has the schema 'b'") as caught:
                read()
            assert (caught.value.schema, caught.value.expected) == ("b", ("a",))

    def test_pages_and_commands_read_jobs_of_any_schema(self, deploy_version, admin_client):
        deploy_version(schema="a")
        job_id = stored_job_id("b")

        page = admin_client.get(reverse("admin:django_backwave_job_change", args=[job_id]))
        call_command("backwave_status", stdout=(status := StringIO()))

        assert page.status_code == 200
        assert "default" in status.getvalue()

    def test_cancel_and_requeue_work_on_jobs_of_any_schema(self, deploy_version):
        deploy_version(schema="a")
        job_id = stored_job_id("b")

        assert list(operations.cancel([job_id]).values()) == [CancelResult.CANCELLED]
        assert len(operations.requeue([job_id])) == 1


class TestOptions:
    @pytest.mark.parametrize(
        ("options", "message"),
        [
            ({"schema": ""}, "schema of .* must have 1 to 100 characters, got 0"),
            ({"schema": "x" * 101}, "must have 1 to 100 characters, got 101"),
            ({"schema": 2}, r"schema of .* must be a string, got 2\. For example: \"receipt/2\"\."),
            ({"schema": "a\0b"}, "must be plain text, got: NUL character"),
            ({"accepts": "receipt/1"}, "accepts of .* must be a list or tuple of schemas, got 'receipt/1'"),
            ({"accepts": (1,)}, "accepts of .* must be a string, got 1"),
        ],
    )
    def test_invalid_schema_and_accepts_options_are_refused(self, deploy_version, options, message):
        with pytest.raises(InvalidJob, match=message):
            deploy_version(**options)

    def test_using_refuses_the_schema_option(self, deploy_version):
        """It is the code's: whoever enqueues knows no more than the code does."""
        with pytest.raises(TypeError, match="schema"):
            deploy_version(schema="a").using(schema="b")


@pytest.mark.django_db
@pytest.mark.parametrize("newer", ["cents", None])
def test_neither_a_handle_nor_a_key_hands_out_an_output_of_another_schema(deploy_version, newer):
    handle = deploy_version(schema="euros", key="{order_id}").enqueue(7).handle
    run_jobs()
    again = deploy_version(schema=newer, key="{order_id}").enqueue(7)

    assert (again.id, again.schema) == (handle.id, "euros")
    for read in (
        handle.get_result,
        handle.wait,
        again.wait,
        lambda: again.output,
        lambda: again.return_value,
    ):
        with pytest.raises(SchemaMismatch, match="stored with schema 'euros'"):
            read()
    assert default_backend().get_result(handle.id).output == 7
    assert (
        deploy_version(schema=newer, accepts=["euros"], key="{order_id}").enqueue(7).output
        == handle.wait()
        == 7
    )
