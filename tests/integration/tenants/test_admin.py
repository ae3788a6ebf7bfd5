"""The admin is closed to tenants, and an operator's forms keep the tenant."""

import re

import pytest
from django.contrib import admin
from django.template import RequestContext, Template
from django.urls import reverse

from django_backwave import schedules
from django_backwave.models import Job, Schedule
from django_backwave.testing import run_jobs
from django_backwave.views import monitoring
from tests.integration.tenants import jobs
from tests.integration.tenants.support import as_tenant, call_as_everyone, delete_tenant

pytestmark = pytest.mark.django_db


def submit_form(client, url, **changes):
    form = client.get(url).context["form"]
    values = {field.name: field.value() for field in form if field.value() is not None}
    return client.post(url, values | changes)


def test_every_admin_route_refuses_a_tenants_superuser(admin_client):
    own, *_ = call_as_everyone(jobs.report_tenant.enqueue)
    urls = [
        f"/admin/django_backwave/{model._meta.model_name}/{re.sub('<.*?>', own.id, str(each.pattern))}"
        for model, model_admin in admin.site._registry.items()
        if model._meta.app_label == "django_backwave"
        for each in model_admin.urls
    ]

    with as_tenant("acme"):
        statuses = {send(url).status_code for url in urls for send in (admin_client.get, admin_client.post)}
        assert admin_client.get("/admin/django_backwave/").status_code == 404
        assert "django_backwave" not in admin_client.get("/admin/").text

    assert statuses == {403}


def test_autocomplete_of_a_projects_foreign_key_refuses_tenants(admin_client):
    url = "/admin/autocomplete/?app_label=app&model_name=export&field_name=job"

    assert [each.status_code for each in call_as_everyone(admin_client.get, url)] == [403, 403, 200]


def test_overview_tag_and_metrics_are_closed_to_a_tenants_staff(rf, admin_user):
    request = rf.get("/")
    request.user = admin_user
    template = Template("{% load backwave %}{% backwave_overview %}")

    with as_tenant("acme"):
        assert template.render(RequestContext(request)) == ""
        assert monitoring.metrics(request).status_code == 401
    assert template.render(RequestContext(request))


def test_operator_sees_the_tenant_on_the_jobs_page(admin_client):
    own, *_ = call_as_everyone(jobs.report_tenant.enqueue)

    page = admin_client.get(reverse("admin:django_backwave_job_change", args=[own.id]))

    assert re.search(r"Tenant(\s|<[^>]*>)*acme", page.text)


def test_copy_gets_the_tenant_and_its_prefix(admin_client):
    with as_tenant("acme"):
        original = jobs.send_receipt.enqueue(7)
    url = reverse("admin:django_backwave_job_enqueue", args=[original.id])

    submit_form(admin_client, url, arg_number=8)

    assert {run.result.key: run.result.output for run in run_jobs()} == {
        "acme/receipt:7": "acme",
        "acme/receipt:8": "acme",
    }


def test_copy_for_a_deleted_tenant_is_refused(admin_client):
    with as_tenant("acme"):
        original = jobs.send_receipt.enqueue(7)
    delete_tenant("acme")

    page = submit_form(
        admin_client, reverse("admin:django_backwave_job_enqueue", args=[original.id]), arg_number=8
    )

    assert "doesn't exist" in page.context["form"].non_field_errors()[0]
    assert Job.objects.count() == 1


def test_changed_schedule_keeps_its_tenant(admin_client):
    with as_tenant("acme"):
        schedules.put("report", jobs.report_tenant, "0 3 * * *")
    url = reverse("admin:django_backwave_schedule_edit", args=[admin.utils.quote("stored:acme/report")])

    preview = submit_form(admin_client, url, args='["changed"]')
    submit_form(admin_client, url, args='["changed"]', _save=preview.context["form"].rule.text)
    schedules.run_now("acme/report")

    [run] = run_jobs()
    assert (run.result.args, run.result.output) == (["changed"], "acme")
    assert Schedule.objects.count() == 1
