"""Typed arguments where they meet rows, keys, lanes, schedules, results, the admin and the test helpers."""

from __future__ import annotations

import json
import pickle
import sys
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from unittest import mock
from uuid import UUID

import pytest
from django.contrib.auth.models import User
from django.db import connection, connections
from django.test.utils import CaptureQueriesContext
from django.urls import reverse
from django.utils.functional import SimpleLazyObject
from django.utils.html import escape

from django_backwave import PreparedEnqueue, enqueue_many, schedules
from django_backwave.client import lanes
from django_backwave.client.arguments.encode import encode_call
from django_backwave.client.arguments.model_references import ModelReference
from django_backwave.core.states import JobState
from django_backwave.exceptions import InvalidArguments
from django_backwave.models import Job, Schedule
from django_backwave.store.operate.run_again import run_again
from django_backwave.testing import assert_enqueued, assert_not_enqueued, run_jobs, run_schedules
from django_backwave.worker.running.argument_binding import load_arguments
from tests.admin.conftest import staff_client
from tests.app.models import Entry, GiftVoucher, Seat, Voucher
from tests.client.arguments import malformed_tags
from tests.client.arguments.classes import BERLIN, DAY, Address, Box, Colour, Parcel, Status
from tests.client.arguments.handlers import deliver, flaky, in_turns, limited, receipt, rename, show
from tests.client.arguments.support import task_with_path
from tests.features.schedules.support import declare_task_schedule
from tests.support.factories import ready_job

pytestmark = pytest.mark.django_db


@pytest.fixture
def entry():
    return Entry.objects.create(key="first", value="old")


def run_and_get_outputs():
    return [run.result.output for run in run_jobs()]


def queries_on_table(table, queries):
    return [query for query in queries if table in query["sql"]]


def test_rows_are_read_anew_with_one_query_for_each_model():
    entries = [Entry.objects.create(key=key) for key in "abc"]
    show.enqueue([*entries, Box(Entry.objects.only("pk").get(key="a"))])
    Entry.objects.filter(key="a").update(key="new")

    with CaptureQueriesContext(connection) as queries:
        assert run_and_get_outputs() == ["[<Entry: new>, <Entry: b>, <Entry: c>, Box(content=<Entry: new>)]"]

    assert len(queries_on_table("app_entry", queries)) == 1


def test_lazy_request_user_is_accepted_as_a_model_instance():
    user = User.objects.create(username="ana")
    show.enqueue(SimpleLazyObject(lambda: user))

    assert run_and_get_outputs() == ["<User: ana>"]


def test_a_deleted_instance_is_refused(entry):
    entry.delete()

    with pytest.raises(InvalidArguments, match="not saved, or was deleted"):
        show.enqueue(entry)


def test_missing_row_dead_letters_the_job_and_requeue_fetches_it_again(entry):
    result = show.enqueue(entry)
    Entry.objects.all().delete()

    run_jobs(raise_errors=False)
    result.refresh()
    assert result.state is JobState.DEAD_LETTERED
    assert result.cause.startswith(f"RowGone: app.Entry with the primary key {entry.pk} is not in")

    entry.save()
    show.get_backend().requeue(result.id)
    assert run_and_get_outputs() == ["<Entry: first>"]


@pytest.mark.django_db(databases=["default", "other"])
@pytest.mark.parametrize(
    ("is_allowed", "alias", "is_retried"),
    [(True, "other", True), (True, "default", False), (False, "other", False)],
)
def test_missing_row_is_retried_only_if_it_may_be_in_a_separate_transaction(
    settings, is_allowed, alias, is_retried
):
    settings.BACKWAVE = {"ALLOW_SEPARATE_TRANSACTION": is_allowed}
    show.enqueue(Entry.objects.using(alias).create(key="late"))
    Entry.objects.using(alias).all().delete()

    [run] = run_jobs(raise_errors=False)

    assert (run.result.state is not JobState.DEAD_LETTERED) is is_retried


def test_primary_key_lookup_follows_the_database_collation():
    seat = Seat.objects.create(hall="Abc", day=DAY)
    seat.hall = "abc"
    show.enqueue(seat)

    [run] = run_jobs(raise_errors=False)

    assert (run.result.state is not JobState.DEAD_LETTERED) is Seat.objects.filter(pk=seat.pk).exists()


@pytest.fixture
def patch_primary_key_field(monkeypatch):
    """Return a function that makes the primary key of Entry convert its values as a custom field does."""

    def convert(**methods):
        for name, method in methods.items():
            monkeypatch.setitem(vars(Entry._meta.pk), name, method)

    return convert


def test_a_row_is_found_although_its_key_comes_back_in_another_form(entry, patch_primary_key_field):
    patch_primary_key_field(to_python=lambda value: value)
    entry.pk = str(entry.pk)
    show.enqueue(entry)

    assert run_and_get_outputs() == ["<Entry: first>"]


def test_datetime_primary_keys_that_differ_only_in_fold_are_distinct(entry, patch_primary_key_field):
    patch_primary_key_field(to_python=lambda value: value)
    references = set()
    for fold in (0, 1):
        entry.pk = datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=fold)
        references.add(ModelReference.for_instance(entry))

    assert len(references) == 2


@dataclass(frozen=True)
class Hashid:
    number: int

    def __str__(self):
        return f"h{self.number}"


def test_custom_primary_key_uses_its_str_in_job_keys_and_lanes(entry, patch_primary_key_field):
    patch_primary_key_field(
        to_python=lambda value: value if isinstance(value, Hashid) else Hashid(value),
        get_prep_value=lambda value: value.number,
    )
    entry.pk = Hashid(3)

    assert receipt.enqueue(entry, DAY).key == receipt.enqueue(str(entry.pk), DAY).key
    row = Job.objects.filter(pk=limited.enqueue(entry).id)
    lane, payload = row.values_list("lane", Job.as_stored("payload")).get()
    assert lanes._lane_for_payload(limited, payload) == lane == "typed-tenants/h3"


class Router:
    def __init__(self, *, relates):
        self.relates = relates

    def db_for_write(self, model, **_):
        return "default"

    def allow_relation(self, *_, **__):
        return self.relates or None


@pytest.mark.parametrize(
    ("relates", "other", "alias"),
    [(True, "mirror", []), (False, "mirror", []), (True, "same", []), (False, "apart", ["other"])],
)
def test_a_row_is_read_from_its_own_database_unless_that_is_a_replica(entry, settings, relates, other, alias):
    entry._state.db = "other"
    settings.DATABASE_ROUTERS = [Router(relates=relates)]
    changes = {"mirror": {"TEST": {"MIRROR": "default"}}, "same": connection.settings_dict, "apart": {}}

    with mock.patch.dict(connections["other"].settings_dict, changes[other]):
        assert encode_call(show, [entry], {}).call.args == [{"$row": ["app.Entry", entry.pk, *alias]}]


def test_instance_from_a_possible_undeclared_replica_is_refused(entry, settings):
    entry._state.db = "other"
    settings.DATABASE_ROUTERS = [Router(relates=True)]

    with pytest.raises(InvalidArguments, match=r'"MIRROR": "default".*pass the primary key'):
        show.enqueue(entry)


def test_turns_uses_the_primary_key_of_a_model_argument_as_tenant(entry):
    in_turns.enqueue(entry)

    [(key, lane)] = run_and_get_outputs()

    assert (key, lane.rpartition("/")[2]) == ("first", f"tenant:{entry.pk}")


def test_a_retry_after_a_backoff_function_reads_the_row_again(entry, clock):
    flaky.enqueue(entry, timedelta(hours=3))
    run_jobs(raise_errors=False)
    Entry.objects.update(value="new")

    clock.advance(timedelta(hours=2))
    assert run_and_get_outputs() == []
    clock.advance(timedelta(hours=2))
    assert run_and_get_outputs() == ["new"]


def test_model_arguments_are_fetched_inside_around_hooks(entry, settings):
    settings.BACKWAVE = {"AROUND": ["tests.client.arguments.handlers.renaming"]}
    show.enqueue(entry)

    assert run_and_get_outputs() == ["<Entry: in the hook>"]


def test_corrupt_typed_payload_is_rejected_without_imports_or_queries(django_assert_num_queries):
    show.enqueue(datetime.now(BERLIN))  # loads the names of the zones
    modules = set(sys.modules)

    with django_assert_num_queries(0):
        assert [
            text for text in malformed_tags.PAYLOADS if not isinstance(load_arguments(show, text), str)
        ] == []

    assert set(sys.modules) == modules


def test_a_plain_task_takes_only_json():
    for value in (DAY, show.enqueue(DAY).args[0]):
        with pytest.raises(InvalidArguments, match="A plain @task takes JSON"):
            encode_call(task_with_path("shop.send"), [value], {})


def test_typed_result_args_and_kwargs_can_be_enqueued_again(entry):
    first = show.enqueue([entry, {"$date": "x"}], day=DAY)
    read = pickle.loads(pickle.dumps(show.get_result(first.id)))  # noqa: S301

    assert (read.args, read.kwargs) == (first.args, first.kwargs)
    assert json.dumps(read.kwargs) == '{"day": {"$date": "2026-03-01"}}'
    show.enqueue(*read.args, **read.kwargs)
    assert run_and_get_outputs() == ["[<Entry: first>, {'$date': 'x'}]"] * 2


def test_result_args_with_a_class_the_job_does_not_declare_are_refused():
    with pytest.raises(InvalidArguments, match="declares no class named 'Box'"):
        limited.enqueue(*show.enqueue(Box(1)).args)


def test_typed_arguments_work_with_prepare_enqueue_many_and_after():
    prepared = show.prepare(Box({1, 2}))
    first = PreparedEnqueue.loads(prepared.dumps()).enqueue()
    assert pickle.loads(pickle.dumps(prepared)).enqueue().id == first.id  # noqa: S301
    enqueue_many(show.using(after=first), [((Decimal("9.90"),), {}), ((7,), {})])

    assert sorted(run_and_get_outputs()) == ["7", "Box(content={1, 2})", "Decimal('9.90')"]


def test_a_value_and_its_text_give_one_key_and_replace_each_other():
    voucher = GiftVoucher.objects.create()
    first = receipt.enqueue(str(voucher.pk), "2026-03-01", "plain")
    second = receipt.enqueue(voucher, DAY, Decimal(1))

    assert first.key == f"receipt:{voucher.pk}:2026-03-01:{{x.pk}}"
    assert receipt.enqueue(*second.args).id == second.id == first.id
    assert run_and_get_outputs() == ["Decimal('1')"]


def test_running_a_job_again_keeps_its_values(entry):
    first = receipt.enqueue(entry, DAY, entry)
    run_jobs()
    Entry.objects.update(key="renamed")

    run_again([UUID(first.id)], using="default")

    assert run_and_get_outputs() == ["<Entry: renamed>"]


@pytest.mark.django_db(databases=["default", "other"])
def test_a_row_of_another_database_goes_through_its_outbox(settings):
    Entry.objects.create(pk=7, key="wrong")
    settings.BACKWAVE = {"OTHER_DATABASES": ["other"]}
    show.using(outbox="other").enqueue(Entry.objects.using("other").create(pk=7, key="right"))

    run_jobs(database="other")

    assert run_and_get_outputs() == ["<Entry: right>"]


def test_key_function_receives_decoded_arguments(entry):
    first = deliver.enqueue(entry, Address("Elm"))

    assert deliver.enqueue(*first.args).key == first.key == f"{entry.pk}:Elm"


def test_lane_computed_from_the_payload_matches_the_stored_lane_without_queries(django_assert_num_queries):
    voucher = Voucher.objects.create(pk=UUID(int=10).hex.upper())
    noon = datetime(2026, 3, 1, 13, tzinfo=BERLIN)
    tenants = {
        str(UUID(int=10)): voucher,
        noon.astimezone(UTC).isoformat(): noon,
        "2": Colour.BLUE,
        "open": Status.OPEN,
    }
    for text, tenant in tenants.items():
        row = Job.objects.filter(pk=limited.enqueue(tenant).id)
        lane, payload = row.values_list("lane", Job.as_stored("payload")).get()

        with django_assert_num_queries(0):
            assert lanes._lane_for_payload(limited, payload) == lane == f"typed-tenants/{text}"


@pytest.mark.parametrize(
    ("args", "kwargs", "tenant"),
    [
        ([{"$enum": ["Colour", "BLUE"]}, {"$enum": ["Colour", "GONE"]}], {}, "2"),
        ([], {"tenant": {"$date": "2026-03-01"}, "other": [{"$object": ["Gone", {}]}]}, "2026-03-01"),
        ([{"$enum": ["Colour", "GONE"]}, 1], {}, ""),
    ],
)
def test_a_job_keeps_its_tenant_if_another_argument_no_longer_fits(
    args: list[object], kwargs: dict[str, object], tenant: str
) -> None:
    payload = json.dumps({"args": args, "kwargs": ["typed/1", kwargs]})

    assert lanes._lane_for_payload(limited, payload) == f"typed-tenants/{tenant}"


def test_a_limited_job_after_another_runs_in_its_own_lane(entry):
    limited.using(after=show.enqueue()).enqueue(entry)

    assert run_and_get_outputs()[1:] == [f"typed-tenants/{entry.pk}"]


def test_declared_and_stored_schedules_pass_typed_arguments(entry, clock):
    declare_task_schedule(receipt.using(unique_for="unfinished"), "0 * * * *", args=[entry, DAY, Decimal(1)])
    schedules.put("typed", show, "0 * * * *", kwargs={"value": [entry, Address("Elm")]})
    run_schedules(receipt.job_name, "typed", until=timedelta(minutes=61))

    assert sorted(run_and_get_outputs()) == [
        "Decimal('1')",
        "[<Entry: first>, Address(street='Elm', floor=0)]",
    ]


@pytest.mark.parametrize("value", [[DAY, {"$date": "x"}], {"$date": "2026-03-01"}])
def test_saving_the_form_of_a_schedule_changes_no_argument(value):
    schedules.put("typed", show, "0 * * * *", args=[value])
    before, client = Schedule.objects.get(pk="stored:typed").call, staff_client("root", superuser=True)
    url = reverse("admin:django_backwave_schedule_edit", args=["stored:typed"])
    form = client.get(url).context["form"]
    data = {field.name: field.value() or "" for field in form}

    data["_save"] = client.post(url, data).context["form"].rule.text
    saved = client.post(url, data, follow=True)
    assert "The schedule is saved." in saved.text
    assert ("“$date” as a plain dict" in saved.text) is isinstance(value, dict)
    assert Schedule.objects.get(pk="stored:typed").call == before


def test_admin_displays_typed_arguments_without_fetching_model_instances(entry):
    result, client = show.enqueue(entry, to=Address("<b>")), staff_client("root", superuser=True)

    for url in (
        reverse("admin:django_backwave_job_changelist"),
        reverse("admin:django_backwave_job_change", args=[result.id]),
    ):
        with CaptureQueriesContext(connection) as queries:
            page = client.get(url).text
        assert f"app.Entry(pk={entry.pk})" in page
        assert escape('to=Address(street="<b>", floor=0)') in page
        assert not queries_on_table("app_entry", queries)


@pytest.mark.slow
def test_admin_pages_and_get_result_tolerate_corrupt_typed_payloads():
    jobs = [ready_job(name=show.job_name, payload=text) for text in malformed_tags.PAYLOADS]
    client = staff_client("root", superuser=True)

    assert client.get(reverse("admin:django_backwave_job_changelist")).status_code == 200
    for row in jobs:
        assert client.get(reverse("admin:django_backwave_job_change", args=[row.pk])).status_code == 200
        assert show.get_result(str(row.pk)).state is JobState.READY


@pytest.mark.parametrize(
    "wrap", [lambda row: row, lambda row: {"a": [Parcel(row, colours={row})]}], ids=["bare", "nested"]
)
def test_assert_enqueued_tells_databases_apart(entry, wrap):
    twin = Entry.objects.get()
    twin._state.db = "other"
    show.enqueue(wrap(entry), copies=1)

    assert_enqueued(show, wrap(entry), copies=mock.ANY)
    assert_enqueued(show, wrap(Entry(pk=entry.pk)), copies=1)
    assert_not_enqueued(show, wrap(twin), copies=1)


def test_assert_enqueued_compares_values(entry):
    result = rename.enqueue(entry, Address("Elm"))
    show.enqueue(Box(1), day=DAY)

    assert_enqueued(rename, to=Address(mock.ANY), entry=entry)
    assert_enqueued(rename, *result.args)
    assert_enqueued(show, Box(1), day=DAY)  # a Box has no ==
    assert_not_enqueued(show, Box(2), day=DAY)
    assert_not_enqueued(show, Box(1), day="2026-03-01")
    with pytest.raises(AssertionError, match=r"rename\(app.Entry\(pk=\d+\), Address\(street=\"Elm\""):
        assert_enqueued(rename, entry.pk, Address("Elm"))
