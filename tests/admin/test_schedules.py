"""The pages of schedules."""

import re
from html import unescape

import pytest
from django.contrib import admin
from django.contrib.admin.utils import quote

from django_backwave import schedules
from django_backwave.admin import JobAdmin
from django_backwave.admin.common import display
from django_backwave.core.states import JobState
from django_backwave.models import Action, Job, Schedule
from tests.admin.conftest import admin_url, page_messages, staff_client
from tests.admin.forms import initial_form_data, preview_and_save, previewed_form_data, ticked_box
from tests.features.schedules.handlers import daily, tick, unkeyable
from tests.features.schedules.support import (
    HOUR,
    declare_schedule,
    declare_task_schedule,
    enqueued_occurrences,
    run_schedulers_for,
    start_scheduler,
)

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

FORM = {"name": "report", "job": "tick", "when": "0 7 * * mon", "tz": "europe/berlin", "catch_up": "1"}
SAVE = {"_save": "0 7 * * mon Europe/Berlin"}


def schedule_url(page, schedule_id="stored:report"):
    return admin_url("schedule", page, *([] if page in ("add", "changelist") else [quote(schedule_id)]))


def response_text(response):
    assert response.status_code == 200
    return unescape(response.text)


def test_add_form_previews_the_next_occurrences_before_saving(superuser):
    assert 'name="_save"' not in response_text(superuser.get(schedule_url("add")))

    page = response_text(superuser.post(schedule_url("add"), FORM))

    assert "At 07:00 on Monday, Europe/Berlin" in page
    assert "<td>Mon</td><td>2026-03-30 07:00</td><td>+02:00</td><td>2026-03-30 05:00</td>" in page
    assert not Schedule.objects.exists()
    assert page_messages(superuser.post(schedule_url("add"), FORM | SAVE, follow=True)) == [
        "The schedule is saved."
    ]
    assert "a schedule “report” already" in response_text(
        preview_and_save(superuser, schedule_url("add"), FORM | {"when": "@daily"})
    )
    assert Schedule.objects.get().rule == "0 7 * * mon Europe/Berlin"


@pytest.mark.parametrize("edit", [{"when": "H 8 * * *"}, {"tz": "UTC"}, {"name": "other"}], ids=str)
def test_a_time_that_was_edited_after_its_preview_is_previewed_again(superuser, edit):
    form = previewed_form_data(superuser, schedule_url("add"), FORM | {"when": "H 7 * * *"}) | edit

    assert "Not saved yet" in response_text(superuser.post(schedule_url("add"), form))
    assert not Schedule.objects.exists()
    assert preview_and_save(superuser, schedule_url("add"), form).status_code == 302


@pytest.mark.parametrize("page", ["edit", "time"])
def test_form_accepts_intervals_and_hashed_cron_fields(superuser, page):
    schedules.put("report", tick, "@daily", tz="UTC")

    for typed, when in [("Every 90 minutes", 1.5 * HOUR), ("H H * * *", "H H * * *")]:
        preview_and_save(
            superuser, schedule_url(page), initial_form_data(superuser, schedule_url(page)) | {"when": typed}
        )
        assert [Schedule.objects.get().next_at] == schedules.upcoming(when, count=1, name="report")


@pytest.mark.parametrize("page", ["edit", "time"])
@pytest.mark.parametrize(("when", "said"), [("0 0 */90 * *", "every 90 days"), ("0 * * * *", "comes again")])
def test_forms_refuse_an_oversized_step_and_a_key_that_repeats(superuser, page, when, said):
    schedules.put("report", daily, "@daily", tz="UTC", occurrence="day:%Y-%m-%d %I")
    form = initial_form_data(superuser, schedule_url(page)) | {"when": when, "_save": f"{when} UTC"}

    assert said in response_text(superuser.post(schedule_url(page), form))
    assert Schedule.objects.values_list("rule", "override").get() == ("0 0 * * * UTC", None)


def test_the_page_of_a_schedule_points_out_its_oversized_step(superuser):
    schedules.put("report", tick, "@daily")
    Schedule.objects.update(rule="0 0 */90 * * EST")

    page = response_text(superuser.get(schedule_url("change")))

    assert "does not mean every 90 days" in page
    assert "At 00:00 on day 1 of the month" in page


@pytest.mark.parametrize(
    ("field", "typed", "said"),
    [
        ("when", "7:00", "0 7 * * *"),
        ("when", "every 0 s", "must be 1 to"),
        ("when", "every 9999999999 days", "must be 1 to"),
        ("when", "every monday", "is no interval"),
        ("when", "100% * * * *", "must be 0 to 59"),
        ("tz", "Berlin", "in the form Region/City"),
        ("job", "os.getcwd", "Select a valid choice"),
        ("kwargs", "{who: 3}", "double quotes"),
        ("kwargs", "[3]", "same brackets"),
        ("kwargs", '{"woh": 3}', "It takes: at, who"),
        ("args", "[NaN]", "not valid JSON"),
        ("args", '["\\ud800"]', "surrogate"),
        ("name", "a\tb", "invisible"),
    ],
)
def test_invalid_input_shows_an_error_and_stays_in_the_form(superuser, field, typed, said):
    response = superuser.post(schedule_url("add"), FORM | SAVE | {field: typed})

    assert said in response_text(response)
    assert response.context["form"][field].value() == typed
    assert not Schedule.objects.exists()


@pytest.mark.parametrize("page", ["edit", "time"])
def test_an_untouched_form_changes_nothing(superuser, page):
    schedules.put("report", tick, HOUR, kwargs={"who": "Zoë"}, occurrence="at", overlap=True, catch_up=4)
    before = Schedule.objects.values().get()

    assert (
        preview_and_save(
            superuser, schedule_url(page), initial_form_data(superuser, schedule_url(page))
        ).status_code
        == 302
    )
    assert Schedule.objects.values().get() == before


@pytest.mark.parametrize("page", ["edit", "time"])
def test_concurrent_edit_shows_a_conflict_before_it_is_overwritten(superuser, clock, page):
    schedules.put("report", tick, "@daily")
    form = previewed_form_data(
        superuser, schedule_url(page), initial_form_data(superuser, schedule_url(page)) | {"when": "@yearly"}
    )
    clock.advance(HOUR)
    schedules.put("report", tick, "@hourly", actor="ben")

    response = superuser.post(schedule_url(page), form)

    assert "ben changed this schedule at 2026-03-01 13:00:00" in response_text(response)
    assert Schedule.objects.get().changed_by == "ben"
    superuser.post(schedule_url(page), form | ticked_box(response))
    assert Schedule.objects.get().next_at.year == 2027


def test_operator_can_override_and_restore_the_time_of_a_declared_schedule(clock):
    ana = staff_client("ana", "view_schedule", "operate_job")
    declare_schedule()
    assert "seen by no worker" in response_text(ana.get(schedule_url("changelist")))

    page = response_text(
        preview_and_save(
            ana, schedule_url("time", "code:tick"), {"when": "15 * * * *", "tz": "UTC"}, follow=True
        )
    )
    run_schedulers_for(clock, HOUR, start_scheduler())
    for verb in ("take_back", "pause", "run_now", "resume"):
        ana.post(schedule_url(verb, "code:tick"))
    run_schedulers_for(clock, HOUR, start_scheduler())

    assert "Code now says" in page
    assert "Back to code's time" in page
    assert enqueued_occurrences() == ["01 12:15", "01 13:00", "01 14:00"]
    assert Action.objects.filter(actor__startswith="ana (id ", schedule="code:tick").count() == 5


NEEDS = {
    **dict.fromkeys(["changelist", "change"], ()),
    **dict.fromkeys(["time", "pause", "resume", "run_now", "take_back"], ("operate_job",)),
    **dict.fromkeys(["add", "delete"], ("store_schedule",)),
    "edit": ("store_schedule", "view_payload"),
}


@pytest.mark.parametrize("page", NEEDS)
def test_each_page_needs_its_permissions_and_a_get_changes_nothing(page):
    schedules.put("report", tick, "@daily", args=["s3cret"])
    needed = {"view_schedule", *NEEDS[page]}

    for lacking in needed:
        client = staff_client(
            lacking, *{"view_schedule", "operate_job", "store_schedule", "view_payload"} - {lacking}
        )
        assert client.post(schedule_url(page), FORM | SAVE).status_code == 403
    shown = response_text(staff_client("ana", *needed).get(schedule_url(page), follow=True))

    assert ("s3cret" in shown) == ("view_payload" in needed)
    assert (Action.objects.count(), Job.objects.count()) == (1, 0)


def test_failed_run_now_shows_only_the_error_class_without_view_payload():
    declare_task_schedule(unkeyable, "@daily")
    response = staff_client("ana", "view_schedule", "operate_job").post(
        schedule_url("run_now", "code:unkeyable"), follow=True
    )

    assert page_messages(response) == ["Nothing was changed: InvalidArguments"]


def test_schedule_with_special_characters_is_escaped_and_can_be_deleted(superuser):
    name = "<b>Zoë</b>/50%_3A?#/delete/"
    schedules.put(name, tick, "@daily")

    for address in (
        schedule_url("changelist"),
        schedule_url("change", f"stored:{name}"),
        admin_url("action", "changelist"),
    ):
        assert "&lt;b&gt;Zoë" in superuser.get(address).text
    superuser.post(schedule_url("delete", f"stored:{name}"))

    assert (
        "No schedule is declared"
        in page_messages(superuser.get(schedule_url("change", f"stored:{name}"), follow=True))[-1]
    )


@pytest.mark.parametrize("column", ["rule", "override", "call", "job_name"])
def test_a_damaged_row_can_still_be_seen_and_paused(superuser, clock, column):
    schedules.put("report", tick, "@hourly")
    Schedule.objects.update(**{column: "nonsense"})
    clock.advance(HOUR)
    start_scheduler()

    for page in ("changelist", "change", "edit", "time"):
        assert "report" in response_text(superuser.get(schedule_url(page)))
    superuser.post(schedule_url("pause"))
    assert Schedule.objects.get().paused_at == clock.now


def test_the_list_has_pages_and_a_search(superuser, django_assert_max_num_queries):
    def names(**query):
        with django_assert_max_num_queries(11):
            context = superuser.get(schedule_url("changelist"), query).context
        return [each.row.name for each in context["schedules"]], context["more"]

    for number in range(30):
        declare_schedule(name=f"a{number:02}")
        schedules.put(f"B{number:02}", tick, "@daily")

    first, more = names()

    assert first + names(after=more)[0] == [f"{letter}{number:02}" for letter in "aB" for number in range(30)]
    assert names(q=" b07\0") == (["B07"], "")


def test_list_shows_next_occurrence_in_local_time_and_age_of_the_last_job(superuser, settings, clock):
    settings.TIME_ZONE = "Asia/Kolkata"
    declare_schedule(HOUR, overlap=False)
    run_schedulers_for(clock, 5 * HOUR, start_scheduler())

    page = response_text(superuser.get(schedule_url("changelist")))

    assert 'title="2026-03-01 18:00 UTC">Sun 2026-03-01 23:30<' in page
    assert ("blocked" in page, "4 h ago" in page) == (True, True)


@pytest.mark.parametrize("overlap", [False, True])
def test_a_schedule_whose_last_job_is_retrying_says_so(superuser, clock, overlap):
    def badges():
        return re.findall('"bw-badge.*?>(.*?)<', response_text(superuser.get(schedule_url("changelist"))))

    declare_schedule(overlap=overlap)
    run_schedulers_for(clock, HOUR, start_scheduler())
    assert badges() == ["on time", "due"]

    Job.objects.update(failures=7, due_at=clock.now + HOUR / 2)
    assert badges() == ["last job is retrying", "retrying"]
    assert "7/10 failed" in response_text(superuser.get(schedule_url("change", "code:tick")))
    Job.objects.update(due_at=clock.now)
    assert badges() == ["last job is retrying", "due"]
    Job.objects.update(state=JobState.SUCCEEDED)
    assert badges() == ["on time", "succeeded"]


def last_jobs(client):
    """Return the title of the table of last jobs, and their ids."""
    table = client.get(schedule_url("change", "code:tick")).context["last_jobs"]
    return table and (table.title, [re.search('title="(.*?)"', row[0])[1] for row in table.rows])


@pytest.mark.parametrize("overlap", [False, True])
def test_a_schedule_lists_its_last_jobs(superuser, clock, monkeypatch, overlap):
    class Tenant(JobAdmin):
        def get_queryset(self, request):
            return super().get_queryset(request).exclude(pk=ids[0])

    declare_schedule(overlap=overlap)
    timetable = start_scheduler()
    assert last_jobs(superuser) is None
    if not overlap:
        tick.enqueue()
    for _ in range(11):
        run_schedulers_for(clock, HOUR, timetable)
        Job.objects.update(state=JobState.SUCCEEDED)
    ids = [str(job.pk) for job in Job.objects.order_by("-enqueued_at")[:10]]

    assert last_jobs(superuser) == ("Last jobs", ids[:1] if overlap else ids)
    assert last_jobs(staff_client("ana", "view_schedule")) is None
    monkeypatch.setattr(admin.site.get_model_admin(Job), "__class__", Tenant)
    assert last_jobs(superuser)[1][:9] == ([] if overlap else ids[1:])


def test_last_time_shows_the_last_enqueued_job_and_ignores_skipped_occurrences(superuser, clock):
    declare_schedule(overlap=False)
    run_schedulers_for(clock, 3 * HOUR, start_scheduler())

    facts = dict(superuser.get(schedule_url("change", "code:tick")).context["schedule"].facts())

    assert facts["Last time"] == display.timestamp(Job.objects.get().enqueued_at)
