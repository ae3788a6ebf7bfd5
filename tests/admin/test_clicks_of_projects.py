"""A project's own views and actions on our ModelAdmins are called for each request, and nothing is stored."""

import pytest
from django.contrib import admin, messages
from django.contrib.auth.models import Group
from django.db import connection, transaction
from django.http import HttpResponseRedirect, JsonResponse
from django.urls import path

from django_backwave import JobState, schedules
from django_backwave.admin import JobAdmin, OverviewAdmin
from django_backwave.admin.common import clicks
from django_backwave.admin.jobs import views
from django_backwave.models import Action, Job, Operation, Overview
from django_backwave.testing import run_jobs
from tests.admin.click_support import (
    delayed_job,
    page_token,
    raise_error,
    same_browser,
)
from tests.admin.conftest import page_messages
from tests.features.schedules.handlers import tick

pytestmark = [pytest.mark.django_db, pytest.mark.urls(__name__), pytest.mark.repeat_on("postgres", "mysql")]

JOBS = "/billing/django_backwave/job/"


class BillingJobAdmin(JobAdmin):
    actions = (*JobAdmin.actions, "refund", "dry_run", "restart")

    def refund(self, request, queryset):
        for _ in queryset:
            messages.success(request, "Refunded 10 EUR.")

    def dry_run(self, request, queryset):
        Group.objects.create(name="refunded")
        transaction.set_rollback(True)
        messages.success(request, "Nothing was saved.")

    def restart(self, request, queryset):
        views.cancel_selected(self, request, queryset)
        return views.requeue_selected(self, request, queryset)

    def changelist_view(self, request, *args, **options):
        if "refunds" in request.POST:
            Group.objects.create(name="refunded")
        return super().changelist_view(request, *args, **options)

    def operate_on_selected(self, request, operation, **options):
        super().operate_on_selected(request, operation, **options)
        if "rolls_back" in request.POST:
            transaction.set_rollback(True)

    def get_urls(self):
        guarded = self.admin_site.admin_view
        return [
            path("report/", guarded(self.report_view), name="django_backwave_job_report_run_now"),
            path("next/", guarded(self.next_batch_view), name="django_backwave_job_next"),
            *super().get_urls(),
        ]

    def report_view(self, request):
        return JsonResponse({"created": schedules.run_now("report", actor=request.user.username).created})

    def next_batch_view(self, request):
        tick.enqueue()
        messages.success(request, "The next batch is released.")
        return HttpResponseRedirect(JOBS)


site = admin.AdminSite(name="billing")
site.register(Job, BillingJobAdmin)
site.register(Overview, OverviewAdmin)
urlpatterns = [path("billing/", site.urls), path("admin/", admin.site.urls)]


def action_form(client, action, jobs=1):
    return page_token(client) | {"action": action, "_selected_action": [delayed_job() for _ in range(jobs)]}


def test_view_acts_for_each_request(superuser):
    form = page_token(superuser)

    for _ in range(3):
        superuser.post(f"{JOBS}next/", form)

    assert Job.objects.count() == 3
    assert not Operation.objects.exists()


def test_view_answers_each_request_with_its_json(superuser):
    schedules.put("report", tick, "@daily")
    form = page_token(superuser)

    for _ in range(2):
        assert superuser.post(f"{JOBS}report/", form).json() == {"created": True}
        run_jobs()


def test_action_keeps_equal_messages_and_stores_none(superuser):
    response = superuser.post(JOBS, action_form(superuser, "refund", jobs=3), follow=True)

    assert page_messages(response) == ["Refunded 10 EUR."] * 3
    assert not Operation.objects.exists()


def test_equal_messages_that_are_still_unread_outlast_our_double_click(superuser):
    refund, cancel = action_form(superuser, "refund", jobs=2), action_form(superuser, "cancel_selected")
    superuser.post(JOBS, refund)
    superuser.post(JOBS, cancel)

    shown = page_messages(superuser.post(JOBS, cancel, follow=True))

    assert shown == ["Refunded 10 EUR.", "Refunded 10 EUR.", "1 cancelled"]


def test_action_may_roll_its_request_back(superuser, monkeypatch):
    form = action_form(superuser, "dry_run")
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)

    assert page_messages(superuser.post(JOBS, form, follow=True)) == ["Nothing was saved."]
    assert not Group.objects.exists()


def test_inherited_action_still_acts_once(superuser):
    form = action_form(superuser, "cancel_selected")
    same_browser(superuser).post(JOBS, form)

    assert page_messages(superuser.post(JOBS, form, follow=True)) == ["1 cancelled"]


@pytest.mark.parametrize("seconds_between", [1, 5])
def test_action_that_calls_two_of_ours_does_both_for_each_request(superuser, clock, seconds_between):
    form = action_form(superuser, "restart")

    for _ in range(2):
        assert page_messages(superuser.post(JOBS, form, follow=True)) == ["1 cancelled", "1 requeued"]
        assert Job.objects.get().job_state is JobState.READY
        clock.advance(seconds=seconds_between)

    assert not Operation.objects.exists()


def test_override_may_roll_our_action_back(superuser, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    form = action_form(superuser, "cancel_selected") | {"rolls_back": "yes"}

    assert superuser.post(JOBS, form).status_code == 302
    assert not Action.objects.exists()


def test_request_that_the_browser_must_send_again_keeps_none_of_its_writes(superuser, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    monkeypatch.setattr(clicks.store, "begin", raise_error)
    monkeypatch.setattr(clicks.errors, "is_serialization_failure", lambda _: True)
    form = action_form(superuser, "cancel_selected") | {"refunds": "yes"}

    assert superuser.post(JOBS, form).status_code == 307
    assert not Group.objects.exists()
