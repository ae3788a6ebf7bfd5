"""Ready jobs are due, retrying or scheduled. Each phase has a tab, a list and a badge."""

import re

import pytest
from django.contrib import admin
from django.db import connection

from django_backwave import JobState
from django_backwave.admin import JobAdmin
from django_backwave.core.outcome import ErrorInfo, Failed, Snoozed, Unroutable
from django_backwave.models import Job
from django_backwave.monitoring.reads import job_list
from tests.admin.conftest import admin_url
from tests.admin.forms import confirm_all
from tests.support.factories import claimed_job, job_row, make_report, now_plus, ready_job, settle_reports

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

JOBS = admin_url("job", "changelist")
FAILED = Failed(ErrorInfo(class_path="shop.OutOfStock", message="", traceback=""))


def job_after_attempt(outcome, **changes):
    job = claimed_job(**changes)
    settle_reports(make_report(job, outcome))
    return job_row(job)


@pytest.fixture
def jobs():
    return {
        "due": {ready_job(), ready_job(failures=1, attempt=1)},
        "retrying": {
            job_after_attempt(FAILED),
            job_after_attempt(FAILED, priority=5),
            job_after_attempt(Unroutable("no such handler")),
        },
        "scheduled": {
            ready_job(run_after=now_plus(60)),
            ready_job(run_after=now_plus(60), queue="mail"),
            job_after_attempt(Snoozed(60)),
            job_after_attempt(Snoozed(60), failures=1),
        },
    }


def tab_counts(client):
    found = re.findall(r"<strong>([\d,+]+)</strong> (due|retrying|scheduled)<", client.get(JOBS).text)
    return [number for number, _label in found]


def listed_jobs(client, **query):
    return set(client.get(JOBS, query).context["cl"].result_list)


@pytest.mark.parametrize("most_tracks", [60, 1], ids=["few queues", "many queues"])
def test_each_phase_has_a_tab_and_a_list(viewer, jobs, monkeypatch, most_tracks):
    monkeypatch.setattr(job_list, "MAX_QUEUE_PRIORITY_PAIRS", most_tracks)
    monkeypatch.setattr(
        "django_backwave.admin.jobs.changelist.index_choice.MAX_QUEUE_PRIORITY_PAIRS", most_tracks
    )
    claimed_job()

    assert tab_counts(viewer) == ["2", "3", "4"]
    for phase, expected in jobs.items():
        assert listed_jobs(viewer, state=phase) == expected
        assert f'href="?state={phase}" aria-current="page"' in viewer.get(JOBS, {"state": phase}).text
    assert listed_jobs(viewer, state="ready") == set().union(*jobs.values())
    assert listed_jobs(viewer, state="retrying", waits="due") == set()


def test_a_jobs_page_has_the_badge_of_its_tab(viewer, jobs):
    for phase, of_phase in jobs.items():
        for job in of_phase:
            page = viewer.get(admin_url("job", "change", job.pk)).text
            assert re.search('"bw-identity"><span.*?>(.*?)<', page)[1] == phase


def test_retrying_and_scheduled_jobs_move_to_the_due_tab_once_due(viewer, jobs, clock):
    clock.advance(days=1)

    assert tab_counts(viewer) == ["9", "0", "0"]


def test_tabs_count_retries_despite_a_backlog_and_mark_capped_counts(viewer, monkeypatch):
    monkeypatch.setattr(job_list, "MAX_COUNTED", 2)
    monkeypatch.setattr(job_list, "MAX_SCANNED", 2)
    job_after_attempt(FAILED, queue="a"), job_after_attempt(FAILED, queue="b"), ready_job(queue="a")
    for _ in range(5):
        ready_job(queue="a", run_after=now_plus(3600))

    assert tab_counts(viewer) == ["1", "2+", "2+"]


@pytest.mark.only_on("postgres")
def test_phase_queries_disable_postgres_jit_and_restore_it(viewer, jobs):
    def jit():
        with connection.cursor() as cursor:
            cursor.execute("SHOW jit")
            return cursor.fetchone()[0]

    def record(execute, sql, params, many, context):
        if "UNION" in sql and "unroutable_since" in sql:
            settings.append(jit())
        return execute(sql, params, many, context)

    settings = []
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL jit = on")

    with connection.execute_wrapper(record):
        viewer.get(JOBS, {"state": "retrying"})

    assert (settings, jit()) == (["off", "off"], "on")


def test_tab_counts_are_zero_if_get_queryset_is_empty(viewer, jobs, monkeypatch):
    class Nothing(JobAdmin):
        def get_queryset(self, request):
            return super().get_queryset(request).none()

    monkeypatch.setattr(admin.site.get_model_admin(Job), "__class__", Nothing)

    assert tab_counts(viewer) == ["0", "0", "0"]


def test_a_projects_own_state_filter_keeps_its_meaning_of_retrying(superuser, jobs, monkeypatch):
    class OwnState(admin.SimpleListFilter):
        title = parameter_name = "state"

        def lookups(self, request, model_admin):
            return [("retrying", "Retrying")]

        def queryset(self, request, queryset):
            return queryset.filter(failures__gt=0) if self.value() else queryset

    monkeypatch.setattr(JobAdmin, "list_filter", (OwnState,))

    assert listed_jobs(superuser, state="retrying") == set(Job.objects.filter(failures__gt=0))
    assert "Cancel all" not in superuser.get(JOBS, {"state": "retrying"}).text


def test_hidden_jobs_are_not_counted(viewer, jobs, monkeypatch):
    class Tenant(JobAdmin):
        def get_queryset(self, request):
            return super().get_queryset(request).filter(queue="mail")

    monkeypatch.setattr(admin.site.get_model_admin(Job), "__class__", Tenant)

    assert tab_counts(viewer) == ["0", "0", "1"]


@pytest.mark.parametrize("phase", ["due", "retrying", "scheduled"])
def test_cancel_all_takes_only_the_jobs_of_the_tab(superuser, jobs, phase):
    address = f"{admin_url('job', 'matching_cancel')}?state={phase}"
    assert address in superuser.get(JOBS, {"state": phase}).text
    assert superuser.get(address).context["filters"] == [("State", phase)]

    confirm_all(superuser, address)

    assert set(Job.objects.filter(state=JobState.CANCELLED)) == jobs[phase]


def test_tabs_list_only_stored_states_with_a_custom_state_filter(viewer, jobs, monkeypatch):
    states = {state.label: state.value for state in JobState}

    class OwnState(admin.SimpleListFilter):
        title = parameter_name = "state"

        def lookups(self, request, model_admin):
            return [(label, label) for label in states]

        def queryset(self, request, queryset):
            return queryset.filter(state=states[self.value()]) if self.value() else queryset

    monkeypatch.setattr(JobAdmin, "list_filter", (OwnState,))

    counts = dict(re.findall(r'href="\?state=([\w-]+)"><strong>(\d+)', viewer.get(JOBS).text))

    assert counts == dict.fromkeys(states, "0") | {"ready": "9"}
    assert len(listed_jobs(viewer, state="ready")) == 9
