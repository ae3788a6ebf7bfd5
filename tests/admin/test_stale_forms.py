"""A form that was opened earlier doesn't undo a newer change, and says what it would replace."""

import re
from html import unescape

import pytest
from django.contrib.admin.utils import quote

from django_backwave import operations, schedules
from django_backwave.models import Action, Limit, Pause, Schedule
from tests.admin.conftest import admin_url, page_messages
from tests.admin.forms import form_data, initial_form_data, previewed_form_data, ticked_box
from tests.features.schedules.handlers import tick
from tests.store.limits.handlers import export, push
from tests.store.limits.support import enqueue_for_tenants, start_jobs
from tests.support.factories import ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock"), pytest.mark.repeat_on("postgres")]

EDIT = admin_url("schedule", "edit", quote("stored:report"))


def open_form(client, address):
    """Return what a browser would send of a form, also its empty fields."""
    return sent_fields(client.get(address))


def sent_fields(response):
    return {field.name: "" if field.value() is None else field.value() for field in response.context["form"]}


def override_of(key):
    return Limit.objects.values_list("set_at_once", "set_starts", "set_per").get(pk=key)


class TestLimits:
    address = admin_url("limit", "change", "crm")

    @pytest.fixture(autouse=True)
    def declared(self, db, clock):
        enqueue_for_tenants(push, "a"), enqueue_for_tenants(export, "a"), start_jobs()

    @pytest.mark.parametrize(("name", "each"), [("crm", None), ("export", "tenant:new")])
    def test_saving_the_rate_keeps_a_newer_concurrency(self, superuser, name, each):
        key = f"{name}/{each}" if each else name
        address = admin_url("limit", "change", quote(key))
        form = open_form(superuser, address)
        operations.set_limit(name, each=each, at_once=0, actor="ben")

        page = superuser.post(address, form | {"starts": "10", "per": "60"}, follow=True)

        assert override_of(key) == (0, 10, 60)
        assert "Somebody has changed the override meanwhile. That change is kept." in page_messages(page)

    @pytest.mark.parametrize(("edit", "at_once"), [({"at_once": "5"}, 5), ({"_reset": ""}, None)])
    def test_replacing_a_newer_value_takes_a_tick(self, superuser, edit, at_once):
        operations.set_limit("crm", at_once=2)
        form = open_form(superuser, self.address)
        operations.set_limit("crm", at_once=0, actor="ben")

        refused = superuser.post(self.address, form | edit)
        assert "ben has changed the override meanwhile: 0 at a time." in refused.text
        assert override_of("crm") == (0, None, None)

        superuser.post(self.address, form | edit | ticked_box(refused))
        assert override_of("crm") == (at_once, None, None)

    def test_an_emptied_field_removes_the_override_that_it_showed(self, superuser):
        operations.set_limit("crm", at_once=2, starts=10, per=1.5)

        superuser.post(self.address, open_form(superuser, self.address) | {"at_once": ""})

        assert override_of("crm") == (None, 10, 1.5)

    @pytest.mark.parametrize(
        ("typed", "field"),
        [({"at_once": "-1"}, "at_once"), ({"starts": "0", "per": "1"}, "starts"), ({"per": "0"}, "per")],
    )
    def test_an_error_stands_beside_its_field(self, superuser, typed, field):
        errors = superuser.post(self.address, typed).context["form"].errors

        assert list(errors) == [field]
        assert field not in errors[field][0]


class TestSchedules:
    def test_conflict_and_audit_log_name_changed_arguments(self, superuser):
        schedules.put("report", tick, "@daily", kwargs={"who": "ana"})
        form = previewed_form_data(superuser, EDIT, initial_form_data(superuser, EDIT) | {"when": "@yearly"})
        schedules.put("report", tick, "@daily", kwargs={"who": "cem"}, actor="ben")

        page = unescape(superuser.post(EDIT, form).text)

        assert 'Its arguments are now (who="cem"). Nothing was saved.' in page
        assert "Its time is" not in page
        assert Action.objects.get(actor="ben").detail == "arguments"

    def test_audit_log_has_only_what_has_changed(self):
        schedules.put("report", tick, "0 7 * * *")
        schedules.put("report", tick, "0 8 * * *", overlap=True, actor="ben")

        assert (
            Action.objects.get(actor="ben").detail
            == "time 0 7 * * * UTC → 0 8 * * * UTC; overlap False → True"
        )

    def test_an_override_is_no_conflict_with_changed_arguments(self, superuser, clock):
        schedules.put("report", tick, "@daily")
        address = admin_url("schedule", "time", quote("stored:report"))
        typed = initial_form_data(superuser, address) | {"when": "@yearly"}
        form = previewed_form_data(superuser, address, typed)
        clock.advance(seconds=1)
        schedules.put("report", tick, "@daily", kwargs={"who": "cem"})

        assert superuser.post(address, form).status_code == 302
        assert "cem" in Schedule.objects.get().call


def open_button(client, page, address):
    """Open a page, and return a function that presses its button for ``address`` and returns the messages."""
    form = re.search(f'<form[^>]* action="{re.escape(address)}".*?</form>', client.get(page).text, re.S)[0]
    fields = {name: unescape(value) for name, value in re.findall(r'name="(.*?)" value="(.*?)"', form)}
    return lambda: page_messages(client.post(address, fields, follow=True))


def report_url(page):
    return admin_url("schedule", page, quote("stored:report"))


class TestButtons:
    @pytest.fixture
    def report(self, db, clock):
        schedules.put("report", tick, "@daily")

    @pytest.mark.parametrize("page", ["change", "time"])
    def test_take_back_keeps_a_newer_override(self, superuser, report, page):
        schedules.override("report", "0 9 * * *")
        press = open_button(superuser, report_url(page), report_url("take_back"))
        schedules.override("report", "0 11 * * *", actor="ben")

        assert press()[0].startswith("Nothing was changed: the schedule report has been changed since")
        assert Schedule.objects.get().override == "0 11 * * * UTC"

        open_button(superuser, report_url(page), report_url("take_back"))()
        assert Schedule.objects.get().override is None

    @pytest.mark.parametrize("page", [report_url("change"), admin_url("schedule", "changelist")])
    def test_resume_keeps_a_newer_pause_of_a_schedule(self, superuser, report, clock, page):
        schedules.pause("report")
        press = open_button(superuser, page, report_url("resume"))
        schedules.resume("report")
        assert press() == ["Nothing was changed: the schedule report was not paused."]
        clock.advance(seconds=1)
        schedules.pause("report", actor="ben")

        press()
        assert Schedule.objects.get().paused_by == "ben"

        open_button(superuser, page, report_url("resume"))()
        assert Schedule.objects.get().paused_at is None

    def test_delete_keeps_a_schedule_that_was_stored_again(self, superuser, report, clock):
        address = report_url("delete")
        form = form_data(superuser.get(address))
        clock.advance(seconds=1)
        schedules.put("report", tick, "@daily", kwargs={"who": "cem"})

        superuser.post(address, form)
        assert Schedule.objects.exists()

        superuser.post(address, form_data(superuser.get(address)))
        assert not Schedule.objects.exists()

    @pytest.mark.parametrize("kind", ["queue", "name"])
    @pytest.mark.parametrize("is_on_job_page", [False, True])
    def test_resume_keeps_a_newer_pause_of_a_queue_or_name(self, superuser, kind, is_on_job_page):
        job = ready_job()
        target, resume = {kind: getattr(job, kind)}, admin_url("pause", "resume")
        page = admin_url("job", "change", job.pk) if is_on_job_page else admin_url("pause", "changelist")
        operations.pause(**target)
        press = open_button(superuser, page, resume)
        operations.resume(**target)
        operations.pause(**target, actor="ben")

        assert "has been paused again since your page was loaded" in press()[0]
        assert Pause.objects.get().actor == "ben"

        open_button(superuser, page, resume)()
        assert not Pause.objects.exists()
