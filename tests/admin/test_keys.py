"""Keys and generations in the admin: found, shown, run again; who may, what is said and written."""

from __future__ import annotations

import re
from urllib.parse import urlencode

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.db import IntegrityError, connections
from django.test import Client, override_settings
from django.test.utils import CaptureQueriesContext

from django_backwave.admin import KeyAdmin
from django_backwave.admin.common import filters
from django_backwave.admin.jobs.detail import key_panel
from django_backwave.core.states import JobState
from django_backwave.models import Action, Job, Key, Operation
from django_backwave.store.enqueue.unique import existing_jobs
from django_backwave.store.operate import actions
from tests.admin.conftest import (
    SECRETS,
    VIEW_PERMISSIONS,
    admin_url,
    page_messages,
    staff_client,
    uncapped_counts,
)
from tests.admin.forms import confirm_all
from tests.store.latches.support import enqueue_job
from tests.store.operate.support import newest_generation
from tests.support.factories import LEASE, NOW, WORKER, claim, job_row, now_plus, ready_job, snapshot_tables

pytestmark = pytest.mark.django_db

MARKUP = "<script>alert('1')</script>&amp;\"%s{0}"


@pytest.fixture
def requeuer(db) -> Client:
    """Sees every page, and may requeue; not what jobs carry."""
    return staff_client("requeuer", *VIEW_PERMISSIONS, "requeue_job", "view_key")


def get_job_list(client, **query):
    response = client.get(admin_url("job", "changelist"), query)
    return response, [job.pk for job in response.context["cl"].result_list or ()]


def press_button(client, job, verb="run_again", **form):
    return client.post(admin_url("job", verb, job.pk), form, follow=True)


def run_selected(client, *jobs, action="run_again_selected"):
    selected = [str(job.pk) for job in jobs]
    post = {"action": action, "_selected_action": selected, "index": 0, "confirmed": "yes"}
    return client.post(admin_url("job", "changelist"), post, follow=True)


def snapshot_database():
    rows = [list(model.objects.order_by("pk").values()) for model in (Action, LogEntry)]
    known = Key.objects.order_by("pk").values_list("pk", "generation", "job_id", "forget_at", "settled_as")
    return [*snapshot_tables(), *rows, list(known)]


def page_of(client, job):
    response = client.get(admin_url("job", "change", job.pk))
    return response.context["key"], response.content.decode()


def buttons(text):
    return re.findall(r'<(?:button|a class="button")[^>]*>([^<…]+)', text.partition("bw-head")[2])


# The filter.


def test_jobs_are_found_by_their_whole_key(superuser):
    first, second = newest_generation(), newest_generation()
    elsewhere = newest_generation(queue="other")
    newest_generation("receipt:70")
    ready_job()

    assert get_job_list(superuser, key="receipt:7")[1] == [elsewhere.pk, second.pk, first.pk]
    assert get_job_list(superuser, key="receipt:7", queue="other")[1] == [elsewhere.pk]
    assert get_job_list(superuser, key="receipt:")[1] == []
    assert get_job_list(superuser, key="receipt:7", queue="receipt:7")[1] == []


def test_a_key_is_compared_byte_for_byte(superuser):
    lower, upper, padded = (
        newest_generation("order:a"),
        newest_generation("order:A"),
        newest_generation("order:a "),
    )

    for job in (lower, upper, padded):
        assert get_job_list(superuser, key=job.key)[1] == [job.pk]


def test_key_filter_combines_with_other_filters(superuser):
    done = newest_generation(tags=(("", "vip"),))
    late = newest_generation(state=JobState.DEAD_LETTERED)

    assert get_job_list(superuser, key="receipt:7", state="dead-lettered")[1] == [late.pk]
    assert get_job_list(superuser, key="receipt:7", name="send")[1] == [late.pk, done.pk]
    assert get_job_list(superuser, key="receipt:7", name="other")[1] == []
    assert get_job_list(superuser, key="receipt:7", tag="vip")[1] == [done.pk]
    assert get_job_list(superuser, key="receipt:8", tag="vip")[1] == []
    assert get_job_list(superuser, key="receipt:7", q=str(done.pk))[1] == [done.pk]
    assert get_job_list(superuser, key="receipt:8", q=str(done.pk))[1] == []


def test_the_list_says_which_generation_a_job_is(superuser):
    newest_generation()
    newest_generation()
    ready_job()

    text = get_job_list(superuser)[0].content.decode()

    assert re.findall(r'<span class="bw-below">generation (\d+)</span>', text) == ["2"]


@pytest.mark.parametrize("key", [MARKUP, "k" * 255, "'; DROP TABLE x; --", "%", "_", "ключ 🔑", "\\", "a\nb"])
def test_keys_with_special_characters_are_searchable_and_escaped(superuser, key):
    job = newest_generation(key)
    newest_generation("other")

    response, found = get_job_list(superuser, key=key)
    text = response.content.decode() + superuser.get(admin_url("job", "change", job.pk)).content.decode()

    assert found == [job.pk]
    assert "<script>alert" not in text
    assert superuser.get(admin_url("key", "changelist"), {"q": key}).context["cl"].result_list[0].key == key


@pytest.mark.parametrize("key", ["a\0b", "k" * 256])
def test_invalid_key_filter_shows_an_error_and_no_jobs(superuser, key):
    response = superuser.get(admin_url("job", "changelist"), {"key": key})

    assert [message.level_tag for message in response.context["messages"]] == ["error"]
    assert not response.context["cl"].result_list
    found = superuser.get(admin_url("key", "changelist"), {"q": key})
    assert found.status_code == 200
    assert not found.context["cl"].result_list


def test_key_filter_runs_no_uncapped_count_and_no_query_per_row(superuser):
    for number in range(60):
        newest_generation(f"k:{number % 3}", state=JobState.SUCCEEDED)

    with CaptureQueriesContext(connections["default"]) as few:
        get_job_list(superuser, key="nothing")
    with CaptureQueriesContext(connections["default"]) as many:
        get_job_list(superuser, key="k:1", queue="default")

    assert not uncapped_counts(each["sql"] for each in (*few, *many))
    assert len(many) <= len(few) + 3, "the time, the arguments, and the sessions' own"


def test_key_filter_says_when_results_are_truncated(superuser, monkeypatch):
    monkeypatch.setattr(filters, "MAX_KEY_FILTER_RESULTS", 2)
    _, second, third = (newest_generation() for _ in range(3))

    response, found = get_job_list(superuser, key="receipt:7", queue="default")

    assert found == [third.pk, second.pk]
    assert page_messages(response) == [
        "Only 2 jobs with this key are shown. Choose a queue to see its newest ones."
    ]


def test_bulk_operations_are_not_offered_with_a_key_filter(superuser):
    newest_generation()

    assert get_job_list(superuser, key="receipt:7")[0].context["matching_links"] == []


# A job's page.


def test_the_page_shows_the_generations_of_its_key(superuser):
    first = newest_generation(schema="receipt/2", state=JobState.DEAD_LETTERED)
    second = newest_generation(schema="receipt/2", state=JobState.READY)

    key, text = page_of(superuser, first)

    facts = {str(label): str(value) for label, value in key.facts}
    assert facts["Generation"] == "1"
    assert admin_url("job", "change", second.pk) in facts["Leads to"]
    assert ">due<" in facts["Leads to"]
    assert facts["Remembered"] == "forever"
    assert "Last used" in facts
    assert f"{admin_url('job', 'changelist')}?queue=default&amp;key=receipt%3A7" in facts["Key"]
    assert [row.here for row in key.rows] == [False, True]
    assert admin_url("job", "change", second.pk) in key.rows[0].cells[0]
    assert admin_url("job", "change", first.pk) not in "".join(map(str, key.rows[1].cells))
    assert "receipt/2" in text
    assert 'aria-current="true"' in text

    assert dict(page_of(superuser, second)[0].facts)["Leads to"] == "this job"


def test_page_of_a_job_without_a_key_has_no_key_panel(superuser):
    key, text = page_of(superuser, ready_job(state=JobState.SUCCEEDED))

    assert key is None
    for word in ("bw-key", "Run again", "Prepared enqueue", "Schema"):
        assert word not in text


def test_key_panel_lists_the_newest_generations_and_links_to_all(superuser, monkeypatch):
    monkeypatch.setattr(key_panel, "MAX_GENERATIONS", 2)
    jobs = [newest_generation() for _ in range(3)]

    key, text = page_of(superuser, jobs[0])

    assert [int(re.findall(r"\d+</a>", row.cells[0])[0][:-4]) for row in key.rows] == [3, 2]
    assert key.all_url in text.replace("&amp;", "&")
    assert superuser.get(key.all_url).context["cl"].result_list[2].pk == jobs[0].pk


@pytest.mark.parametrize(
    ("forget_at", "said"),
    [(None, "forever"), (NOW, "as long as one of its jobs exists"), (now_plus(9**9), "in ")],
)
def test_job_page_and_key_list_show_when_a_key_expires(superuser, forget_at, said):
    job = newest_generation()
    Key.objects.update(forget_at=forget_at)

    assert said in str(dict(page_of(superuser, job)[0].facts)["Remembered"])
    assert said in superuser.get(admin_url("key", "changelist")).content.decode()


def test_key_panel_shows_the_final_state_of_a_pruned_last_generation(superuser):
    old, last = newest_generation(), newest_generation(state=JobState.DEAD_LETTERED)
    existing_jobs.record_final_states([last.pk], using="default")
    last.delete()

    leads_to = dict(page_of(superuser, old)[0].facts)["Leads to"]

    assert "generation 2, pruned" in leads_to
    assert "dead-lettered" in leads_to
    assert "generation 2, pruned" in superuser.get(admin_url("key", "changelist")).content.decode()


def test_key_panel_says_a_deleted_key_is_no_longer_remembered(superuser):
    job = newest_generation()
    Key.objects.all().delete()

    assert dict(page_of(superuser, job)[0].facts)["Remembered"] == "no longer"


def test_requeued_older_generation_holds_the_key_and_blocks_run_again(superuser):
    old, newer = newest_generation(state=JobState.DEAD_LETTERED), newest_generation()
    actions.requeue([old.pk], using="default")

    key, text = page_of(superuser, newer)

    assert admin_url("job", "change", old.pk) in dict(key.facts)["Leads to"]
    assert not key.may_run_again
    assert "Generation 1 of its key is unfinished: until it ends, this job cannot run again." in text


def test_a_prepared_enqueue_is_shown(superuser):
    job = newest_generation()
    Operation.objects.create(
        id=job.pk, digest="d", job_id=job.pk, created=True, recorded_at=NOW, deadline=now_plus(300)
    )

    response = superuser.get(admin_url("job", "change", job.pk))

    assert dict(response.context["prepared"])["Result"] == "this job"
    assert "Prepared enqueue" in response.content.decode()
    Operation.objects.update(job_id=None)
    assert "resolved as not applied" in superuser.get(admin_url("job", "change", job.pk)).content.decode()


def test_job_page_query_count_does_not_grow_with_generations(superuser):
    one = newest_generation("k:1")
    for _ in range(15):
        job = newest_generation("k:2")

    with CaptureQueriesContext(connections["default"]) as few:
        page_of(superuser, one)
    with CaptureQueriesContext(connections["default"]) as many:
        page_of(superuser, job)

    assert len(few) == len(many) <= 26


def test_key_pages_do_not_query_payloads_without_view_payload(requeuer):
    payload = f'{{"args":["{SECRETS["payload"]}"],"kwargs":{{}}}}'
    old = newest_generation(payload=payload, headers='{"tenant":"s3cret"}')
    newest_generation(payload=payload)
    Job.objects.update(cause="s3cret", output="s3cret")

    with CaptureQueriesContext(connections["default"]) as queries:
        shown = [page_of(requeuer, old)[1], get_job_list(requeuer)[0].content.decode()]
        shown.append(requeuer.get(admin_url("key", "changelist")).content.decode())

    for query in queries:
        for column in ("payload", "output", "cause", "headers"):
            assert f'"{column}"' not in query["sql"].replace("`", '"')
    shown.append(press_button(requeuer, old).content.decode())
    assert not [text for text in shown if "s3cret" in text]


# Run again.


def test_run_again_button_enqueues_and_logs_the_next_generation(superuser):
    old = newest_generation(payload='{"args":[7],"kwargs":{}}')
    assert "Run again as a new generation" in buttons(page_of(superuser, old)[1])

    response = press_button(superuser, old)

    new = Job.objects.get(generation=2)
    [message] = page_messages(response)
    assert message == (
        f"The same work was enqueued as generation 2: "
        f'<a href="{admin_url("job", "change", new.pk)}">{new.pk}</a>'
    )
    assert message in response.content.decode()
    assert response.redirect_chain == [(admin_url("job", "change", old.pk), 302)]
    assert (new.payload, new.state) == ({"args": [7], "kwargs": {}}, JobState.READY)
    who = f"root (id {User.objects.get().pk})"
    assert list(Action.objects.order_by("pk").values_list("verb", "actor", "job_id", "result")) == [
        ("run_again", who, old.pk, f"generation 2, job {new.pk}"),
        ("run_again", who, new.pk, f"of generation 1, job {old.pk}"),
    ]
    assert LogEntry.objects.get().change_message == "Run again as a new generation."
    assert f"of generation 1, job {old.pk}" in page_of(superuser, new)[1]
    assert "run again" in superuser.get(admin_url("action", "changelist")).content.decode()


def test_pressing_run_again_twice_creates_one_generation(superuser):
    """As two operators do who look at the same page: the other one is told which generation it is."""
    old = newest_generation()
    press_button(superuser, old)
    before = snapshot_database()

    response = press_button(superuser, old)

    new = Job.objects.get(generation=2)
    [message] = page_messages(response)
    assert message.startswith("Nothing was changed: generation 2 of the job's key is unfinished.")
    assert admin_url("job", "change", new.pk) in message
    assert snapshot_database() == before


def test_run_again_refuses_a_job_without_a_key_and_suggests_requeue(superuser):
    job = ready_job(state=JobState.SUCCEEDED)
    before = snapshot_database()

    assert page_messages(press_button(superuser, job)) == [
        "Nothing was changed: the job has no key, so it has no generations. Requeue it, or enqueue the "
        "work again."
    ]
    assert snapshot_database() == before


def test_run_again_is_refused_if_the_key_now_belongs_to_another_job_name(superuser):
    old = newest_generation()
    Job.objects.filter(pk=old.pk).update(name="shop.former")

    [message] = page_messages(press_button(superuser, old))

    assert message.startswith("Nothing was changed: the job's key now belongs to jobs with another name")


def test_run_again_selected_reports_a_count_for_each_result(superuser):
    done, late, busy = (
        newest_generation("a"),
        newest_generation("b"),
        newest_generation("c", state=JobState.READY),
    )
    jobs = [done, late, busy, ready_job(), Job(pk="0190a0a0-0000-7000-8000-000000000000")]

    response = run_selected(superuser, *jobs)

    assert page_messages(response) == [
        "2 run again as new generations, 1 without a key (requeue it, or enqueue the work again), "
        "1 skipped because its key has an unfinished generation, 1 not found"
    ]
    assert sorted(Job.objects.filter(generation=2).values_list("key", flat=True)) == ["a", "b"]
    assert LogEntry.objects.count() == 2


@pytest.mark.parametrize(
    ("state", "offered"),
    [
        (JobState.READY, ["Cancel job"]),
        (JobState.SUCCEEDED, ["Run again as a new generation"]),
        (JobState.DEAD_LETTERED, ["Discard job", "Run again as a new generation", "Requeue job"]),
        (JobState.CANCELLED, ["Run again as a new generation", "Requeue job"]),
    ],
)
def test_buttons_of_a_keyed_job_depend_on_its_state(superuser, state, offered):
    job = newest_generation(state=state)

    assert [
        text for text in buttons(page_of(superuser, job)[1]) if "job" in text or "again" in text
    ] == offered


def test_requeue_and_run_again_are_hidden_while_another_generation_is_unfinished(superuser):
    old = newest_generation(state=JobState.DEAD_LETTERED)
    newest_generation(state=JobState.READY)

    text = page_of(superuser, old)[1]

    assert buttons(text) == ["Discard job", "Enqueue a copy"]
    assert "Generation 2 of its key is unfinished" in text


def test_run_again_needs_the_requeue_job_permission(viewer, canceller, staff_without_permissions, requeuer):
    old = newest_generation()
    before = snapshot_database()

    for client in (viewer, canceller, staff_without_permissions, staff_client("blind", "requeue_job")):
        for response in (press_button(client, old), client.get(admin_url("job", "run_again", old.pk))):
            assert response.status_code == 403
    assert "Run again" not in page_of(viewer, old)[1]
    run_selected(canceller, old)
    assert snapshot_database() == before

    assert "Run again" in page_of(requeuer, old)[1]
    press_button(requeuer, old)
    assert Job.objects.count() == 2


def test_run_again_needs_confirmation_login_and_a_csrf_token(superuser):
    old = newest_generation()
    forger = Client(enforce_csrf_checks=True)
    forger.force_login(User.objects.get())
    before = snapshot_database()

    assert "charged once more" in superuser.get(admin_url("job", "run_again", old.pk)).content.decode()
    ticked = {"action": "run_again_selected", "index": 0, "_selected_action": [old.pk]}
    assert "Run 1 job again?" in superuser.post(admin_url("job", "changelist"), ticked).content.decode()
    assert forger.post(admin_url("job", "run_again", old.pk)).status_code == 403
    assert Client().post(admin_url("job", "run_again", old.pk)).url.startswith("/admin/login/")
    for unknown in ("0190a0a0-0000-7000-8000-000000000000", "nonsense", "a_00b"):
        assert superuser.post(admin_url("job", "run_again", unknown)).status_code == 302

    assert snapshot_database() == before


@pytest.mark.django_db(databases=["default", "other"])
@pytest.mark.parametrize("atomic", [False, True])
def test_run_again_and_key_search_use_the_configured_database(superuser, atomic, monkeypatch):
    old = newest_generation(using="other")
    monkeypatch.setitem(connections["default"].settings_dict, "ATOMIC_REQUESTS", atomic)

    with override_settings(BACKWAVE={"DATABASE": "other"}, LANGUAGE_CODE="ar"):
        press_button(superuser, old)
        assert get_job_list(superuser, key="receipt:7")[1][1] == old.pk
        assert superuser.get(admin_url("key", "changelist"), {"q": "receipt:7"}).context["cl"].result_list

    assert Job.objects.using("other").count() == 2
    assert Action.objects.using("other").count() == 2
    assert Job.objects.count() == Action.objects.count() == 0


# What else a key changes.


def test_a_requeue_is_refused_while_another_generation_is_unfinished(superuser):
    old = newest_generation(state=JobState.DEAD_LETTERED)
    newest_generation(state=JobState.READY)
    before = snapshot_database()

    assert page_messages(press_button(superuser, old, "requeue")) == [
        "Nothing was changed: another generation of the job's key is unfinished. Wait for that one, or "
        "cancel it first. If it waits behind this job in a sequence, discard this job instead."
    ]
    assert page_messages(run_selected(superuser, old, action="requeue_selected")) == [
        "1 skipped because its key has an unfinished generation"
    ]
    matching = confirm_all(superuser, admin_url("job", "matching_requeue") + "?queue=default", follow=True)
    assert page_messages(matching) == ["1 skipped because its key has an unfinished generation"]
    assert snapshot_database() == before


def ask_for_selected(client, *jobs):
    ticked = {"action": "requeue_selected", "_selected_action": [job.pk for job in jobs]}
    return client.post(admin_url("job", "changelist"), ticked, follow=True)


def ask_for_all(client, *jobs):
    state = "&state=cancelled" if any(job.state == JobState.CANCELLED for job in jobs) else ""
    return client.get(admin_url("job", "matching_requeue") + f"?queue=default{state}")


def warning_of(response):
    return response.text.partition('id="bw-old"')[2].partition("</section>")[0]


@pytest.mark.parametrize("ask", [ask_for_selected, ask_for_all])
def test_requeue_confirmation_warns_about_outdated_generations(superuser, ask):
    old, newer = newest_generation(state=JobState.DEAD_LETTERED), newest_generation()
    only = newest_generation("other", state=JobState.DEAD_LETTERED)

    warning = warning_of(ask(superuser, old, only))

    assert "1 job is older than its key" in warning
    assert [admin_url("job", "change", job.pk) in warning for job in (old, newer, only)] == [
        True,
        True,
        False,
    ]
    assert "succeeded" in warning.lower()
    assert {job_row(old).state, job_row(only).state} == {JobState.DEAD_LETTERED}


@pytest.mark.parametrize("ask", [ask_for_selected, ask_for_all])
def test_requeue_of_the_newest_generation_shows_no_warning(superuser, ask):
    newest_generation()
    newest = newest_generation(state=JobState.DEAD_LETTERED)

    assert warning_of(ask(superuser, newest)) == ""
    assert job_row(newest).state == (JobState.READY if ask is ask_for_selected else JobState.DEAD_LETTERED)


def submit_requeue(client, page, *, untick=False):
    """Send the form with a requeue's button, as a browser would."""
    [form] = [each for each in re.findall("<form.*?</form>", page.text, re.S) if ">Requeue" in each]
    fields = re.findall(r'type="hidden" name="(.*?)" value="(.*?)"', form)
    ticked = [] if untick else [(name, "on") for name in re.findall(r'name="(spare_outdated)" checked', form)]
    action = re.match(r'<form method="post" action="(.*?)"', form)
    address = action[1] if action else page.wsgi_request.get_full_path()
    body = urlencode(fields + ticked)
    return client.post(address, body, content_type="application/x-www-form-urlencoded", follow=True)


@pytest.mark.parametrize("ask", [ask_for_selected, ask_for_all])
@pytest.mark.parametrize("state", [JobState.DEAD_LETTERED, JobState.CANCELLED])
def test_bulk_requeue_skips_outdated_generations_unless_the_box_is_unticked(superuser, ask, state):
    old, newer, only = (
        newest_generation(state=state),
        newest_generation(),
        newest_generation("other", state=state),
    )

    assert page_messages(submit_requeue(superuser, ask(superuser, old, only))) == [
        "1 requeued, 1 left out because its key has a newer job"
    ]
    assert (job_row(old).state, job_row(only).state) == (state, JobState.READY)

    assert page_messages(submit_requeue(superuser, ask(superuser, old), untick=True)) == ["1 requeued"]
    assert "this one has its old arguments" in page_of(superuser, old)[1]
    assert "this one has its old arguments" not in page_of(superuser, newer)[1]


def test_requeued_child_waits_for_a_parent_skipped_as_outdated(superuser):
    old = newest_generation(state=JobState.DEAD_LETTERED)
    child = enqueue_job(after=[str(old.pk)], queue_name="default")
    Job.objects.filter(pk=child.id).update(state=JobState.DEAD_LETTERED)  # as after "Run now"
    newest_generation()

    page = ask_for_all(superuser)
    submit_requeue(superuser, page)

    assert "children that are requeued then wait for them" in page.text
    assert (job_row(old).state, Job.objects.get(pk=child.id).state) == (
        JobState.DEAD_LETTERED,
        JobState.WAITING,
    )


def open_page(client, job):
    return client.get(admin_url("job", "change", job.pk))


@pytest.mark.parametrize("ask", [open_page, ask_for_all])
def test_stale_page_does_not_requeue_a_job_whose_key_has_a_newer_job(superuser, ask):
    old = newest_generation(state=JobState.DEAD_LETTERED)
    page = ask(superuser, old)
    newest_generation()

    assert "key has a newer job" in page_messages(submit_requeue(superuser, page))[0]
    assert job_row(old).state == JobState.DEAD_LETTERED

    submit_requeue(superuser, ask(superuser, old), untick=True)
    assert job_row(old).state == JobState.READY


def test_bulk_requeue_warns_of_outdated_generations_on_a_later_page_too(superuser, monkeypatch):
    monkeypatch.setattr("django_backwave.admin.jobs.actions.bulk_operations.MAX_BATCHES", 1)
    monkeypatch.setattr("django_backwave.store.operate.bulk.BATCH_SIZE", 1)
    old, _ = newest_generation(state=JobState.DEAD_LETTERED), newest_generation()
    other = newest_generation("other", state=JobState.DEAD_LETTERED)
    for job, age in ((old, 2), (other, 1)):
        Job.objects.filter(pk=job.pk).update(finished_at=now_plus(-age))

    first = ask_for_all(superuser)
    second = submit_requeue(superuser, first)

    assert warning_of(first) == ""
    assert "Not done yet" in second.text
    assert "1 job is older than its key" in warning_of(second)


def test_run_again_warns_of_an_old_generation_too(superuser):
    old, newest = newest_generation(), newest_generation()

    warnings = [warning_of(superuser.get(admin_url("job", "run_again", job.pk))) for job in (old, newest)]

    assert [admin_url("job", "change", newest.pk) in each for each in warnings] == [True, False]


def test_the_warning_counts_all_old_generations_and_says_how_a_pruned_job_ended(superuser, monkeypatch):
    monkeypatch.setattr("django_backwave.admin.jobs.actions.outdated_generations.MAX_ROWS", 2)
    for key in "abc":
        newest_generation(key, state=JobState.DEAD_LETTERED)
        Job.objects.filter(pk=newest_generation(key).pk).delete()
    Key.objects.update(settled_as=JobState.SUCCEEDED.value)

    warning = warning_of(ask_for_all(superuser))

    assert "3 jobs are older" in warning
    assert (warning.count("pruned"), warning.count(">succeeded<")) == (2, 2)


def test_bulk_requeue_requeues_only_the_newest_generation_of_a_key(superuser):
    jobs = [newest_generation(state=JobState.CANCELLED) for _ in range(3)]

    response = confirm_all(superuser, admin_url("job", "matching_requeue") + "?state=cancelled", follow=True)

    assert page_messages(response) == ["1 requeued, 2 left out because their keys have newer jobs"]
    assert [job_row(job).state for job in jobs] == [JobState.CANCELLED, JobState.CANCELLED, JobState.READY]


def test_move_form_changes_the_priority_but_not_the_queue_of_a_keyed_job(superuser):
    job = newest_generation(state=JobState.READY)

    text = page_of(superuser, job)[1]

    assert "A job with a key cannot change its queue." in text
    assert 'id="bw-queue"' not in text
    assert page_messages(press_button(superuser, job, "move", priority="7", queue="default")) == [
        "The job's priority or queue was changed."
    ]
    assert page_messages(press_button(superuser, job, "move", priority="7", queue="mail")) == [
        "Nothing was changed: a job with a key can't change its queue."
    ]
    assert (job_row(job).priority, job_row(job).queue) == (7, "default")
    assert 'id="bw-queue"' in superuser.get(admin_url("job", "change", ready_job().pk)).content.decode()


# The keys.


def test_key_list_shows_each_keys_job_state_and_retention(superuser):
    newest_generation("a", queue="mail")
    running = newest_generation("b", state=JobState.READY, queue="mail")
    claim("mail", 1, worker=WORKER, lease=LEASE, using="default", now=NOW)

    text = superuser.get(admin_url("key", "changelist")).content.decode()

    assert admin_url("job", "change", running.pk) in text
    for word in ("running", "succeeded", "forever", "backwave_prune --keys-idle-for", "mail"):
        assert word in text


def test_a_key_is_found_in_every_queue_that_is_known(superuser):
    wanted = {newest_generation("a", queue=queue).queue for queue in ("b", "a", "B")}
    newest_generation("A")
    newest_generation("a ")

    def found(**query):
        rows = superuser.get(admin_url("key", "changelist"), query).context["cl"].result_list
        return {(each.queue, each.key) for each in rows}

    assert found(q="a") == {(queue, "a") for queue in wanted}
    assert found(q="a", queue="B") == {("B", "a")}
    assert found(queue="b") == {("b", "a")}
    assert found(q="aa") == set()
    assert len(found()) == 5

    Job.objects.all().delete()
    assert found(q="a") == set(), "no job tells of these queues any more"
    assert found(q="a", queue="B") == {("B", "a")}


def test_key_list_pagination_shows_each_key_once(superuser, monkeypatch):
    monkeypatch.setattr(KeyAdmin, "list_per_page", 4)
    for number in range(10):
        newest_generation(f"k:{number}")

    address, seen = admin_url("key", "changelist"), []
    while address:
        response = superuser.get(address)
        seen += [key.key for key in response.context["cl"].result_list]
        further = response.context["cl"].after_url
        address = further and admin_url("key", "changelist") + further

    assert sorted(seen) == [f"k:{number}" for number in range(10)]


def test_key_list_query_count_does_not_grow_with_keys(superuser):
    newest_generation("a")
    with CaptureQueriesContext(connections["default"]) as one:
        superuser.get(admin_url("key", "changelist"))
    for number in range(30):
        newest_generation(f"k:{number}")
    with CaptureQueriesContext(connections["default"]) as many:
        superuser.get(admin_url("key", "changelist"))

    assert len(one) == len(many)
    assert not [each["sql"] for each in many if "COUNT(" in each["sql"]]


def test_key_admin_is_read_only_and_needs_view_key(superuser, viewer):
    job = newest_generation()
    pk = Key.objects.get().pk
    before = snapshot_database()

    for address in (admin_url("key", "add"), admin_url("key", "delete", pk)):
        assert superuser.get(address).status_code == 403
        assert superuser.post(address, {"post": "yes"}).status_code == 403
    assert superuser.post(admin_url("key", "change", pk), {"key": "x"}).status_code == 403
    assert superuser.get(admin_url("key", "change", pk)).url == admin_url("key", "changelist")
    for lookup in ("key__startswith=r", "job_id=1", "key=receipt:7"):
        assert superuser.get(f"{admin_url('key', 'changelist')}?{lookup}").status_code == 400
    assert viewer.get(admin_url("key", "changelist")).status_code == 403
    only = staff_client("keys-only", "view_key").get(admin_url("key", "changelist")).content.decode()
    assert "receipt:7" in only
    assert str(job.pk) not in only

    assert snapshot_database() == before


def test_empty_key_list_says_no_keys(superuser):
    for query in ({}, {"q": "a"}, {"queue": "a"}):
        assert "No keys here." in superuser.get(admin_url("key", "changelist"), query).content.decode()


@pytest.mark.slow
@pytest.mark.only_on("sqlite")
@pytest.mark.parametrize("literal", ["x'ff'", "'nonsense'"])
@pytest.mark.parametrize("model", [Key, Job])
def test_corrupt_key_or_job_rows_do_not_break_admin_pages(superuser, model, literal):
    """Whatever stands in the row of a key, or of another generation: pages show what they can."""
    for field in model._meta.concrete_fields:
        other, job = newest_generation("k"), newest_generation("k")
        with connections["default"].cursor() as cursor:
            where = "" if model is Key else f"WHERE id = '{other.pk.hex}'"
            try:
                cursor.execute(f"UPDATE {model._meta.db_table} SET {field.column} = {literal} {where}")  # noqa: S608
            except IntegrityError:
                continue  # the database itself refuses it

        for address in (
            admin_url("key", "changelist"),
            admin_url("job", "change", job.pk),
            admin_url("job", "changelist"),
        ):
            for query in ({}, {"key": "k"}, {"q": "k"}):
                query = {} if "change/" in address or ("key/" in address and "key" in query) else query
                assert superuser.get(address, query).status_code == 200, (field, address, query)
        if model is Job:
            assert press_button(superuser, job).status_code == 200, field

        Job.objects.all()._raw_delete("default")
        Key.objects.all()._raw_delete("default")


def test_the_page_of_a_keys_only_job_names_no_generation(superuser):
    key, text = page_of(superuser, newest_generation())

    assert "Remembered" in dict(key.facts)
    assert "Generation" not in text


@pytest.mark.parametrize(
    ("typed", "found"), [(" order:7\t", "order:7"), ("“order:7”", "order:7"), ("a ", "a ")]
)
def test_key_search_ignores_what_surrounds_a_pasted_key(superuser, typed, found):
    newest_generation("order:7"), newest_generation("a ")

    listed = superuser.get(admin_url("key", "changelist"), {"q": typed}).context["cl"].result_list

    assert [each.key for each in listed] == [found]
