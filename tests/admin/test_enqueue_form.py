"""The form that enqueues a job by hand, and repeats one."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from html import unescape
from threading import Barrier
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.contrib.admin.models import LogEntry
from django.db import connections
from django.tasks.signals import task_enqueued
from django.test import Client

from django_backwave.admin import JobAdmin
from django_backwave.models import Action, Job
from django_backwave.testing import run_jobs
from tests.admin import form_handlers
from tests.admin.conftest import admin_url, page_messages, staff_client
from tests.admin.form_handlers import Address, Format, Size, calls
from tests.admin.forms import enqueue_form_data, submit_enqueue_form
from tests.app.models import Entry
from tests.support.factories import ready_job

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def clear_recorded_calls():
    calls.clear()


def enqueue_form_url(name):
    return f"{admin_url('job', 'enqueue')}?job=tests.admin.form_handlers.{name}"


def test_form_converts_each_field_to_its_parameter_type_and_logs_the_enqueue(superuser, settings):
    settings.TIME_ZONE = "Europe/Berlin"
    entry = Entry.objects.create(key="a")
    typed = {"count": " 4711\u200b", "note": "Grüße", "price": "0.00", "urgent": "False", "day": "2026-3-1"}
    typed |= {"at": "2026-03-01 14:30", "size": "LARGE", "kind": "PDF", "entry": f"“{entry.pk}”"}

    response = submit_enqueue_form(
        superuser,
        enqueue_form_url("typed"),
        **typed,
        to='{"$object": ["Address", {"town": "Ulm"}]}',
        extra="[1, null]",
    )
    run_jobs()

    assert calls == [
        {"count": 4711, "note": "Grüße", "price": Decimal(0), "urgent": False, "day": date(2026, 3, 1)}
        | {"at": datetime(2026, 3, 1, 13, 30, tzinfo=UTC), "size": Size.LARGE, "kind": Format.PDF}
        | {"entry": entry, "to": Address("Ulm"), "extra": [1, None]}
    ]
    job, action = Job.objects.get(), Action.objects.get()
    assert (response.context["original"], page_messages(response)) == (job, ["The job is enqueued."])
    assert (action.job_id, action.verb, action.result) == (job.pk, "enqueue", "enqueued")
    assert action.actor.startswith("root (id ")
    assert LogEntry.objects.get().object_id == str(job.pk)


def test_a_type_comes_from_the_default_or_from_an_import_for_type_checkers(superuser):
    typed = {"notify": "False", "size": "7", "voucher": str(UUID(int=1)), "note": "None"}
    superuser.post(
        enqueue_form_url("reimport"), enqueue_form_data(superuser, enqueue_form_url("reimport"), **typed)
    )
    run_jobs()

    assert calls == [(False, 7, UUID(int=1), None, None)]


def test_argument_of_unknown_type_needs_a_preview_before_enqueue(superuser):
    data = enqueue_form_data(superuser, enqueue_form_url("reimport"), options='[False, "False", None]')

    shown = superuser.post(enqueue_form_url("reimport"), data)
    data["seen"] = shown.context["call"]["digest"]
    superuser.post(enqueue_form_url("reimport"), data | {"arg_options": "1"})

    assert 'reimport(options=[false, "False", null])' in unescape(shown.text)
    assert not Job.objects.exists()
    superuser.post(enqueue_form_url("reimport"), data)
    assert Job.objects.get().payload["kwargs"] == {"options": [False, "False", None]}


@pytest.mark.parametrize(
    ("name", "field", "text", "error"),
    [
        ("reimport", "size", "1.000", "two ways"),
        ("reimport", "options", "1.000", "two ways"),
        ("reimport", "options", "[" * 5000 + "]" * 5000, "nested too deeply"),
        ("typed", "at", "2026-03-01 14.30", "with a colon"),
        ("narrow", "ids", '{"a": 1}', "doesn't fit"),
        ("narrow", "ids", "null", "doesn't fit"),
        ("narrow", "ids", "[null]", "doesn't fit"),
        ("pause", "span", "1:30", "as in 1:30:00"),
        ("pause", "span", "30", "as in 1:30:00"),
        ("narrow", "ids", '[1, "2"]', "doesn't fit"),
    ],
    ids=lambda text: text[:20],
)
def test_ambiguous_or_invalid_argument_gets_a_field_error(superuser, name, field, text, error):
    response = submit_enqueue_form(superuser, enqueue_form_url(name), **{field: text})

    assert error in response.context["form"].errors[f"arg_{field}"][0]


def test_form_parses_durations_and_omits_enum_members_that_cannot_be_stored(superuser):
    page = superuser.get(enqueue_form_url("pause")).text
    submit_enqueue_form(superuser, enqueue_form_url("pause"), span="2 days, 1:30:00", gaps="[null]")
    run_jobs()

    assert ("LARGE" in page, "annotate this parameter with Size" in page) == (False, True)
    assert [call[1:] for call in calls] == [(timedelta(days=2, minutes=90), [None])]


def test_blank_optional_fields_are_omitted_from_the_payload(superuser):
    assert '{"$object": ["Address", {"town": "…"}]}' in unescape(
        superuser.get(enqueue_form_url("typed")).text
    )
    submit_enqueue_form(superuser, enqueue_form_url("typed"), count="0")

    assert Job.objects.get().payload == {"args": [], "kwargs": {"count": 0}}


@pytest.mark.parametrize(
    ("name", "text", "said"),
    [
        ("count", "", "required"),
        ("count", "1.000", "two ways"),
        ("count", "1,000", "whole number"),
        ("price", "1.250", "two ways"),
        ("price", "19,95 €", "Enter a number"),
        ("price", "NaN", "Enter a number"),
        ("day", "01/02/2026", "valid date"),
        ("at", "01/02/2026 10:00", "valid date"),
        ("at", "2026-10-25 02:30", "ambiguous"),
        ("urgent", "maybe", "valid choice"),
        ("entry", "99999999999999999999", "No row has the primary key"),
        ("entry", "seven", "No row has the primary key seven"),
        ("note", "a\0", "Null"),
        ("extra", "{'a': 1}", "not JSON"),
        ("to", '{"town": "Ulm"}', "Use a tag"),
    ],
)
def test_invalid_typed_argument_fails_only_its_field_and_enqueues_nothing(
    superuser, settings, name, text, said
):
    settings.TIME_ZONE = "Europe/Berlin"

    errors = (
        submit_enqueue_form(superuser, enqueue_form_url("typed"), **{"count": "1", name: text})
        .context["form"]
        .errors
    )

    assert list(errors) == [f"arg_{name}"]
    assert said in errors[f"arg_{name}"][0]
    assert not Job.objects.exists()


def test_form_handles_positional_only_and_variadic_parameters(superuser):
    gap = submit_enqueue_form(superuser, enqueue_form_url("spread"), first="1", rest="[3]")
    twice = submit_enqueue_form(superuser, enqueue_form_url("spread"), named="a", more='{"named": "b"}')
    submit_enqueue_form(
        superuser,
        enqueue_form_url("spread"),
        first="1",
        second="5",
        rest="[3]",
        named="a",
        more='{"first": 0}',
    )
    submit_enqueue_form(superuser, enqueue_form_url("spread"))
    run_jobs()

    assert list(gap.context["form"].errors) == ["arg_second"]
    assert list(twice.context["form"].errors) == ["arg_named"]
    assert sorted(calls, key=str) == [(1, 5, (3,), "a", {"first": 0}), (None, 2, (), "", {})]


def test_django_task_is_enqueued_with_json_arguments_only_on_backwave_backend(superuser, settings):
    settings.BACKWAVE = {"MODULES": ["tests.admin.form_handlers"]}
    assert (
        "is ImmediateBackend"
        in submit_enqueue_form(superuser, enqueue_form_url("plain"), count="3", day='""').text
    )
    settings.TASKS = {"default": {"BACKEND": "django_backwave.BackWaveBackend"}}

    submit_enqueue_form(superuser, enqueue_form_url("plain"), count="3", day='"2026-03-01"')

    assert Job.objects.get().payload["kwargs"] == {"count": 3, "day": "2026-03-01"}


def test_a_second_click_makes_no_second_job_but_other_arguments_do(superuser, settings):
    settings.BACKWAVE = {"ON_ENQUEUE": ["tests.admin.form_handlers.trace"]}
    form, heard = enqueue_form_data(superuser, enqueue_form_url("typed"), count="1"), []
    task_enqueued.connect(receiver := lambda task_result, **_: heard.append(task_result.id))

    first, second = (superuser.post(enqueue_form_url("typed"), form) for _ in range(2))
    task_enqueued.disconnect(receiver)

    assert first.url == second.url
    assert heard == [str(Job.objects.get().pk)]
    assert (Action.objects.count(), LogEntry.objects.count()) == (1, 1)
    superuser.post(enqueue_form_url("typed"), form | {"arg_count": "2"})
    submit_enqueue_form(superuser, enqueue_form_url("typed"), count="1")
    assert Job.objects.count() == 3


@pytest.mark.only_on("postgres")
@pytest.mark.django_db(transaction=True)
def test_clicks_at_the_same_time_make_one_job(superuser):
    form, together = enqueue_form_data(superuser, enqueue_form_url("typed"), count="1"), Barrier(4)

    def click(_):
        client = Client()
        client.cookies.load({name: each.value for name, each in superuser.cookies.items()})
        together.wait()
        try:
            return client.post(enqueue_form_url("typed"), form).url
        finally:
            connections.close_all()

    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(click, range(4))) == {admin_url("job", "change", Job.objects.get().pk)}
    assert Action.objects.count() == 1


def test_form_reports_whether_a_key_conflict_returned_replaced_or_rejected(superuser):
    old, waiting = form_handlers.keyed.enqueue(7), form_handlers.replacing.enqueue(1)
    form_handlers.rejecting.enqueue()
    form = enqueue_form_data(superuser, enqueue_form_url("replacing"), version="2")

    returned = submit_enqueue_form(superuser, enqueue_form_url("keyed"), order_id="7")
    replaced = [superuser.post(enqueue_form_url("replacing"), form, follow=True) for _ in range(2)]
    refused = submit_enqueue_form(superuser, enqueue_form_url("rejecting"))

    assert str(returned.context["original"].pk) == old.id
    assert page_messages(returned) == ["Nothing was enqueued, because an earlier job has the key sync:7."]
    assert all("has been replaced" in page_messages(each)[0] for each in replaced)
    assert Job.objects.get(pk=waiting.id).payload["kwargs"] == {"version": 2}
    assert "allows no second one" in refused.text
    assert sorted(Action.objects.values_list("result", flat=True)) == ["changed", "job exists"]


def test_a_copy_has_the_same_arguments_queue_and_headers(superuser, settings):
    at = datetime(2026, 10, 25, 2, 30, 0, 5, ZoneInfo("Europe/Berlin"), fold=1)
    odd = {"price": Decimal("1.250"), "urgent": None, "at": at, "size": "gone", "kind": Format.PDF}
    odd |= {"entry": Entry.objects.create(key="a"), "to": Address("Ulm"), "extra": {"$date": 1e22}}
    old = form_handlers.typed.using(queue_name="mail", priority=5).enqueue(1, "\n a\r\nb ", **odd)
    run_jobs()
    Job.objects.update(headers={"tenant": "acme"})
    settings.BACKWAVE = {"ON_ENQUEUE": ["tests.admin.form_handlers.trace"]}
    address, old = admin_url("job", "enqueue", old.id), Job.objects.get()
    assert address in superuser.get(admin_url("job", "change", old.pk)).text

    same = submit_enqueue_form(superuser, address, note="\r\n a\r\nb ").context["original"]
    edited = submit_enqueue_form(superuser, address, note="\r\n a\r\nb ", count="2").context["original"]

    assert (same.payload, same.queue, same.priority) == (old.payload, "mail", 5)
    assert same.pk != old.pk
    assert same.headers == edited.headers == {"tenant": "acme"}
    assert edited.payload["kwargs"][1] == old.payload["kwargs"][1] | {"count": 2, "note": "\n a\r\nb "}


def test_a_copy_keeps_options_and_tags_and_warns_of_what_could_run_twice(superuser):
    original = form_handlers.narrow.using(key="pay:9", max_attempts=1, tags=["vip"]).enqueue([1], limit=None)
    address = admin_url("job", "enqueue", original.id)
    page = superuser.get(address).text
    assert ("has the key pay:9, but the new one has none" in page, "has not ended" in page) == (True, True)
    assert 'placeholder="null"' in page
    submit_enqueue_form(superuser, address)
    copy = Job.objects.exclude(pk=original.id).get()
    assert (copy.max_attempts, [str(each) for each in copy.tags.all()]) == (1, ["vip"])


def test_list_and_literal_parameters_reject_values_that_do_not_match(superuser):
    form = submit_enqueue_form(superuser, enqueue_form_url("narrow"), ids='"pdf"', side="zzz").context["form"]
    assert form.errors == {
        "arg_ids": ["This parameter takes several values. Put them in brackets."],
        "arg_side": ["Choose one of: a, b."],
    }
    submit_enqueue_form(superuser, enqueue_form_url("narrow"), ids="[1]", side="b")
    assert Job.objects.get().payload["kwargs"] == {"ids": [1], "side": "b"}


def test_a_literal_beside_its_own_class_does_not_limit_the_values(superuser):
    submit_enqueue_form(superuser, enqueue_form_url("wide"), region="mars", counts='{"a": 1}')

    assert Job.objects.get().payload["kwargs"] == {"region": "mars", "counts": {"a": 1}}


def test_copy_form_lets_the_user_fix_arguments_after_a_signature_change(superuser):
    old = ready_job(name="tests.admin.form_handlers.keyed", payload='{"args":[],"kwargs":{"order":7}}')
    address = admin_url("job", "enqueue", old.pk)

    assert "do not fit" in submit_enqueue_form(superuser, address).text
    assert (
        submit_enqueue_form(superuser, address, kwargs='{"order_id": 7}').context["original"].key == "sync:7"
    )


@pytest.mark.parametrize("name", ["os.system", "django_backwave.deliver", "\0"])
def test_form_rejects_unknown_and_internal_job_names(superuser, name):
    response = superuser.post(admin_url("job", "enqueue"), {"token": "0" * 32}, query_params={"job": name})

    assert "no job named" in unescape(response.text)
    assert "<option>tests.admin.form_handlers.typed</option>" in response.text


def test_enqueue_needs_enqueue_job_permission_and_copy_also_needs_view_payload(monkeypatch):
    old = form_handlers.keyed.enqueue(7)
    copy, link = admin_url("job", "enqueue", old.id), f'href="{admin_url("job", "enqueue")}"'
    operator = staff_client("operator", "view_job", "view_payload", "operate_job", "requeue_job")
    blind = staff_client("blind", "view_job", "enqueue_job")
    full = staff_client("full", "view_job", "view_payload", "enqueue_job")

    assert [each.post(enqueue_form_url("keyed")).status_code for each in (operator, blind)] == [403, 200]
    assert [link in each.get(admin_url("job", "changelist")).text for each in (operator, blind)] == [
        False,
        True,
    ]
    assert [each.get(copy).status_code for each in (operator, blind, full)] == [403, 403, 200]
    monkeypatch.setattr(JobAdmin, "has_view_permission", lambda self, request, job=None: job is None)
    assert full.get(copy).status_code == 403
    monkeypatch.setattr(JobAdmin, "get_queryset", lambda self, request: Job.objects.none())
    assert full.get(copy).status_code == 404
    assert submit_enqueue_form(full, enqueue_form_url("keyed"), order_id="7").redirect_chain == [
        (admin_url("job", "changelist"), 302)
    ]
