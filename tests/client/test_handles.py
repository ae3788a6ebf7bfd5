"""Handles: what is written into one, what comes out of it again, and to which generation it leads."""

from __future__ import annotations

import pickle
from dataclasses import FrozenInstanceError, replace

import pytest
from django.core.signing import Signer, dumps
from django.db import connection
from django.tasks.exceptions import TaskResultDoesNotExist

from django_backwave import JobHandle, job
from django_backwave.client.backend_lookup import default_backend
from django_backwave.client.handles import SALT
from django_backwave.exceptions import BackWaveError, InvalidHandle, SchemaMismatch
from django_backwave.models import Job
from tests.api import handlers
from tests.support.factories import WORKER, claim, make_report, settle_reports

pytestmark = pytest.mark.django_db


@job(name="tests-handles-bill", queue_name="mail", schema="bill/1")
def bill(amount: int) -> int:
    return amount


KEYED = bill.using(key="bill:7", on_conflict="new_generation")


def complete_next_job(queue="mail"):
    """Run the next job of a queue to its success."""
    [taken] = claim(queue, 1, worker=WORKER, lease=60.0, using="default")
    settle_reports(make_report(taken), now=None)


def make_signed_handle_text(**changes):
    """Return a text that is signed as ours are, and says something else."""
    values = {
        "id": make_handle().id,
        "queue": "q",
        "key": None,
        "generation": None,
        "name": "n",
        "schema": None,
    }
    return Signer(salt=SALT).sign_object({**values, "version": 1, **changes})


def make_handle(**changes):
    return replace(
        JobHandle(id="01930000-0000-7000-8000-000000000000", queue="mail", name="shop.send"), **changes
    )


class TestHandleOfAResult:
    def test_handle_has_the_id_queue_key_generation_name_and_schema(self):
        result = KEYED.enqueue(7)
        assert result.handle == JobHandle(id=result.id, queue="", name="")
        found = result.handle
        assert (found.queue, found.key, found.generation) == ("mail", "bill:7", 1)
        assert (found.name, found.schema, found.version) == ("tests-handles-bill", "bill/1", 1)

    def test_handle_of_a_job_without_a_key_has_no_key_or_generation(self):
        found = handlers.echo.enqueue().handle
        assert (found.key, found.generation, found.schema) == (None, None, None)

    def test_handle_is_unchanged_after_refresh(self):
        """Whether a result comes from an enqueue or from the row, its handle says the same."""
        result = KEYED.enqueue(7)
        before = result.handle
        result.refresh()
        assert repr(result.handle) == repr(before)
        assert result.handle.dumps() == before.dumps() == result.dumps()

    def test_handles_compare_and_hash_by_job_id(self):
        """Two readings of one job are equal, whatever was changed meanwhile; two generations are not."""
        first = KEYED.enqueue(7).handle
        complete_next_job()
        second = KEYED.enqueue(7).handle
        assert first == replace(first, queue="elsewhere", schema=None)
        assert hash(first) == hash(replace(first, queue="elsewhere"))
        assert len({first, second, replace(first, name="renamed")}) == 2


class TestAsText:
    def test_handle_round_trips_through_dumps_and_loads(self):
        found = KEYED.enqueue(7).handle
        again = JobHandle.loads(found.dumps())
        assert again == found
        fields = ("queue", "key", "generation", "name", "schema", "version")
        assert all(getattr(again, name) == getattr(found, name) for name in fields)

    def test_special_characters_in_key_and_queue_round_trip(self):
        found = make_handle(key='a "b": ü 中 \u2028', queue="with space", generation=3)
        again = JobHandle.loads(found.dumps())
        assert (again.key, again.queue) == (found.key, found.queue)

    def test_dumps_is_deterministic(self):
        """It carries no time stamp, so that it may serve as a key of a cache."""
        assert make_handle().dumps() == make_handle().dumps()

    @pytest.mark.parametrize("place", [0, 5, -1])
    def test_loads_refuses_a_tampered_string(self, place):
        text = list(make_handle().dumps())
        text[place] = "A" if text[place] != "A" else "B"
        with pytest.raises(InvalidHandle, match="changed or cut off"):
            JobHandle.loads("".join(text))

    @pytest.mark.parametrize("text", ["", ":", "nonsense", "{}", "a:b:c", "\0", "ü" * 50])
    def test_loads_refuses_an_unsigned_string(self, text):
        with pytest.raises(InvalidHandle, match="signature is invalid"):
            JobHandle.loads(text)

    @pytest.mark.parametrize("text", [None, 7, b"bytes", make_handle()])
    def test_loads_refuses_a_non_string(self, text):
        with pytest.raises(InvalidHandle, match="read from the string that dumps"):
            JobHandle.loads(text)

    def test_invalid_handle_is_a_backwave_error_and_a_value_error(self):
        assert issubclass(InvalidHandle, BackWaveError)
        assert issubclass(InvalidHandle, ValueError)

    def test_loads_refuses_a_string_signed_with_another_salt(self):
        """What the project signs elsewhere, even with the same words in it, is no handle."""
        with pytest.raises(InvalidHandle):
            JobHandle.loads(dumps({"id": make_handle().id}))

    def test_loads_needs_secret_key_fallbacks_after_a_key_rotation(self, settings):
        text = make_handle().dumps()
        settings.SECRET_KEY = "another"
        with pytest.raises(InvalidHandle, match="SECRET_KEY_FALLBACKS"):
            JobHandle.loads(text)
        settings.SECRET_KEY_FALLBACKS = ["only for tests"]
        assert JobHandle.loads(text) == make_handle()

    @pytest.mark.parametrize("version", [2, 0, None, "1"])
    def test_loads_refuses_an_unknown_version(self, version):
        with pytest.raises(InvalidHandle, match=rf"of version {version!r}, and this release reads version 1"):
            JobHandle.loads(make_signed_handle_text(version=version))

    def test_loads_ignores_unknown_fields(self):
        assert JobHandle.loads(make_signed_handle_text(more="words")) == make_handle()

    @pytest.mark.parametrize(
        "changes",
        [
            {"id": "7"},
            {"id": None},
            {"id": make_handle().id.upper() + " "},
            {"queue": None},
            {"key": 7},
            {"generation": "1"},
            {"name": None},
            {"schema": []},
        ],
    )
    def test_loads_refuses_signed_data_with_invalid_fields(self, changes):
        with pytest.raises(InvalidHandle, match="doesn't describe a job"):
            JobHandle.loads(make_signed_handle_text(**changes))

    def test_signed_json_that_is_no_object_is_refused(self):
        with pytest.raises(InvalidHandle, match="version None"):
            JobHandle.loads(Signer(salt=SALT).sign_object([1, 2]))


class TestHandleAsAValue:
    def test_handle_is_immutable(self):
        with pytest.raises(FrozenInstanceError):
            make_handle().id = "other"

    def test_handle_can_be_pickled(self):
        found = make_handle(key="k", generation=2)
        again = pickle.loads(pickle.dumps(found))  # noqa: S301
        assert (again, again.key) == (found, "k")

    def test_handle_repr_omits_the_key(self):
        found = make_handle(key="receipt:ann@example.org", generation=2)
        assert repr(found) == f"<JobHandle {found.id} shop.send, generation 2>"
        assert str(make_handle()) == f"{found.id} shop.send"


class TestGetResult:
    def test_get_result_returns_the_handles_generation_and_not_the_newest(self):
        first = KEYED.enqueue(7)
        complete_next_job()
        KEYED.enqueue(8)
        found = JobHandle.loads(first.dumps()).get_result()
        assert (found.id, found.generation, found.args) == (first.id, 1, [7])

    def test_a_handler_that_is_gone_leaves_the_result_readable(self):
        result = handlers.echo.enqueue(1)
        Job.objects.update(name="gone.away")
        found = replace(result.handle, name="gone.away").get_result()
        assert (found.id, found.args) == (result.id, [1])

    def test_get_result_of_a_pruned_job_raises_task_result_does_not_exist(self):
        result = handlers.echo.enqueue()
        Job.objects.all().delete()
        with pytest.raises(TaskResultDoesNotExist):
            result.handle.get_result()

    def test_get_result_raises_schema_mismatch_after_the_jobs_schema_changed(self):
        """The handle says what its reader expects, so that nothing is read wrongly."""
        old = KEYED.enqueue(7).handle
        Job.objects.update(schema="bill/2")  # as an enqueue of the next release does
        with pytest.raises(SchemaMismatch, match="now has the schema 'bill/2'") as caught:
            old.get_result()
        assert (caught.value.schema, caught.value.expected) == ("bill/2", ("bill/1",))
        with pytest.raises(SchemaMismatch, match="takes only jobs stored with schema 'bill/1'"):
            replace(old, schema="bill/2").get_result()

    def test_get_result_runs_one_query(self, django_assert_num_queries):
        found = handlers.echo.enqueue().handle
        with django_assert_num_queries(1, connection=connection):
            default_backend().get_result(found.id)
        with django_assert_num_queries(1, connection=connection):
            found.get_result()
