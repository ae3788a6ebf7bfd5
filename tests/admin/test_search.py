"""The search finds a value in a job's arguments, its key or a tag."""

from uuid import uuid4

import pytest

from django_backwave.admin import JobAdmin
from django_backwave.admin.common import paging
from django_backwave.models import Job
from tests.admin.conftest import admin_url, page_messages
from tests.admin.form_handlers import keyed, spread
from tests.app.models import Entry, Voucher

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]


def search_job_list(client, text, **query):
    return client.get(admin_url("job", "changelist"), {"q": text, **query})


def found_ids(client, text, **query):
    return {str(job.pk) for job in search_job_list(client, text, **query).context["cl"].result_list}


def enqueue_with_value(value):
    return spread.enqueue(None, value=value).id


def test_search_matches_whole_numbers_in_arguments_keys_and_tags(superuser):
    values = (4711, "4711", [1, {"a": 4711}], "order-4711.pdf", "a\n4711", Entry.objects.create(pk=4711))
    wanted = {*map(enqueue_with_value, values), keyed.using(key="order:4711").enqueue(1).id}
    wanted |= {spread.using(tags=[tag]).enqueue(None).id for tag in ("4711", ("order", "4711"))}
    for other in (47110, 14711, 0.4711, 4711.5, "a4711", "9c1d2e3f-aaaa-4711-8bbb-0123456789ab"):
        enqueue_with_value(other)
    keyed.using(tags=[("order", "47110")]).enqueue(47110)

    assert found_ids(superuser, "4711") == found_ids(superuser, " “#4711” ") == wanted
    assert found_ids(superuser, "4711", state="ready") == wanted
    assert found_ids(superuser, "4711", state="succeeded") == set()
    assert len(found_ids(superuser, "value=4711")) == 2
    assert len(found_ids(superuser, "order=4711")) == 1


@pytest.mark.parametrize(
    ("value", "typed"),
    [
        ("Jörg Müller", "MÜLLER"),
        ("Straße 1", "straße 1"),
        ("東京都港区", "港区"),
        ("a 😀", "😀"),
        ("Ana+x@Example.com", "ana+x@example.com"),
        ('C:\\a "b" (50%) [c', 'C:\\a "b" (50%) [c'),
        (12345678, "12345678"),  # which could be a short id
    ],
)
def test_search_finds_text_with_unicode_and_special_characters(superuser, value, typed):
    wanted, _ = enqueue_with_value(value), enqueue_with_value("Muller 😁 anax@example.com")

    assert found_ids(superuser, typed) == {wanted}


@pytest.mark.parametrize(
    ("value", "typed"),
    [
        ({"order_id": 4711}, "order 4711"),
        ("+4915112345678", "+49 151 12345678"),
        ("+49 151 12345678", "+49 151 12345678"),
        ("9c1d2e3f-aaaa-4712-8bbb-0123456789ab", "9C1D2E3FAAAA47128BBB0123456789AB"),
        ("😀" * 400, "😀" * 400),
        ("a" * 400, "a" * 400),
        ("я" * 400, "Я" * 400),
        ('<p class="a">Ana at example.com, ana</p>' * 6_000 + "ana@example.com", "ana@example.com"),
    ],
    ids=lambda value: ascii(value)[:20],
)
def test_search_finds_a_value_typed_in_a_different_format(superuser, value, typed):
    wanted, _ = enqueue_with_value(value), enqueue_with_value({"order_id": 4712})

    assert found_ids(superuser, typed) == {wanted}


def test_search_finds_jobs_by_their_short_name(superuser):
    wanted, _ = keyed.enqueue(7).id, enqueue_with_value(7)

    assert found_ids(superuser, "Keyed") == found_ids(superuser, "keyed 7") == {wanted}
    assert "<a " not in "".join(page_messages(search_job_list(superuser, "keye")))


def test_the_packages_unused_queues_are_not_offered(superuser):
    enqueue_with_value(7)
    page = search_job_list(superuser, "").text

    assert ("queue=default" in page, "queue=outbox" in page) == (True, False)


def test_uuid_search_matches_a_job_id_first_and_falls_back_to_arguments(superuser):
    voucher = Voucher.objects.create()
    first = enqueue_with_value(voucher)
    enqueue_with_value(first)

    assert found_ids(superuser, str(voucher.pk)) == found_ids(superuser, first) == {first}
    assert found_ids(superuser, str(uuid4())) == found_ids(superuser, ".*") == set()


def test_the_search_is_bounded(superuser, monkeypatch):
    monkeypatch.setattr(paging, "MAX_SCANNED_ROWS", 2)
    wanted, *_ = map(enqueue_with_value, (4711, 1, 2))

    first = search_job_list(superuser, "4711").context["cl"]
    further = superuser.get(admin_url("job", "changelist") + first.after_url).context["cl"]

    assert (list(first.result_list), [str(job.pk) for job in further.result_list]) == ([], [wanted])


def test_argument_search_needs_permission_to_view_the_job_and_its_payload(superuser, viewer, monkeypatch):
    job = enqueue_with_value(12345678)

    assert found_ids(viewer, "12345678") == found_ids(viewer, "value") == set()
    assert found_ids(viewer, "spread") == {job}
    assert ["an argument" in search_job_list(each, "").text for each in (viewer, superuser)] == [False, True]
    monkeypatch.setattr(JobAdmin, "has_view_permission", lambda self, request, job=None: job is None)
    assert (found_ids(superuser, "12345678"), found_ids(superuser, job[-8:])) == (set(), {job})
    monkeypatch.undo()
    monkeypatch.setattr(JobAdmin, "get_queryset", lambda self, request: Job.objects.exclude(pk=job))
    assert found_ids(superuser, "12345678") == set()
