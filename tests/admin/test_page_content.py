"""The pages say each thing once, in the reader's time zone, and leave out what the project doesn't use."""

import re
import traceback
from datetime import timedelta

import pytest
from django.db import OperationalError, connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from django.utils.html import strip_tags

from django_backwave import Snooze, job
from django_backwave.admin.common import used_features
from django_backwave.admin.jobs.detail.attempts import shorten_traceback
from django_backwave.models import Job, Key
from django_backwave.testing import run_jobs
from tests.admin.conftest import admin_url


@job(max_attempts=1)
def import_prices(day, *, strict=False):
    raise ValueError(day.replace("-", "/"))


@job(takes_context=True, steps=["nap", "paid"])
def waits(context, how):
    if how == "retry":
        raise ValueError
    if how == "snooze":
        raise Snooze(3600)
    context.sleep("nap", 3600) if how == "sleep" else context.receive("paid", timeout=3600)


def get_job_page(client, result):
    return client.get(admin_url("job", "change", result.id)).text


def test_failed_job_page_starts_with_the_error_message_and_handler_traceback(superuser, settings):
    settings.TIME_ZONE = "Asia/Tokyo"
    result = import_prices.enqueue("2026-12-29", strict=True)
    run_jobs(raise_errors=False)
    html = get_job_page(superuser, result)
    assert html.count("2026/12/29") == 1
    assert html.index("2026/12/29") < html.index("in import_prices") < html.index('id="bw-facts"')
    assert "execution.py" not in html
    assert "import_prices(&quot;2026-12-29&quot;, strict=true)</pre><details>" in html
    assert re.findall("<h2 id=.*?>(.*?)<", html) == ["Latest attempt", "Arguments", "Facts"]
    pruned = timezone.localtime(Job.objects.get().finished_at + timedelta(days=30))
    assert f"pruned after {pruned:%Y-%m-%d %H:%M:%S}." in html
    assert re.findall("Asia/Tokyo|UTC", strip_tags(html)) == ["Asia/Tokyo"]


def test_shorten_traceback_drops_library_frames_unless_none_would_remain():
    def frame(path):
        return f'  File "{path}", line 1, in f\n    f()\n    ~^^\n'

    ours, celerys = frame("/v/django_backwave/worker/x.py"), frame("/v/site-packages/celery/app/trace.py")
    own = frame("/srv/celery/tasks.py") + frame("/srv/django_backwave/example_project/jobs.py")
    assert shorten_traceback(f"Top\n{ours}{celerys}{own}Error: it\n", message="it") == f"Top\n{own}Error"
    assert shorten_traceback(f"Top\n{ours}Error\n", message="") == f"Top\n{ours}Error\n"
    try:
        run_jobs(limit=0)
    except ValueError as error:
        group = "".join(traceback.format_exception(ExceptionGroup("several", [error])))
    assert [
        each in shorten_traceback(group, message="") for each in ("_check_limit", "run_jobs(limit=0)")
    ] == [
        False,
        True,
    ]


def test_ready_jobs_say_what_they_wait_for_and_can_be_run_now(superuser):
    words = {"retry": "retrying", "snooze": "snoozed", "sleep": "sleeping", "event": "awaiting event"}
    results = {how: waits.enqueue(how) for how in words}
    run_jobs(raise_errors=False)
    Job.objects.update(due_at=timezone.now() + timedelta(hours=1))
    due = waits.enqueue("due")
    rows = superuser.get(admin_url("job", "changelist")).text.split("<tr>")
    for how, word in (words | {"due": "due"}).items():
        [row] = [each for each in rows if f"&quot;{how}&quot;" in each]
        assert re.findall('"bw-badge.*?>(.*?)<', row) == [word]
    child = import_prices.using(after=due).enqueue("")
    for result in (results["retry"], child):
        assert get_job_page(superuser, result).split("<details")[0].count(">Run now") == 1
    assert ">Run now<" not in get_job_page(superuser, due)


def admin_menu_labels(client, address="/admin/"):
    [ours] = [
        app for app in client.get(address).context["available_apps"] if app["app_label"] == "django_backwave"
    ]
    return [str(each["name"]).strip() for each in ours["models"]]


def test_the_menu_begins_with_the_overview_and_has_only_the_features_in_use(superuser):
    def filters(**query):
        return strip_tags(superuser.get(admin_url("job", "changelist"), query).text)

    usual = ["Overview", "Actions", "Jobs", "Leases", "Queues and pauses", "Workers"]
    assert admin_menu_labels(superuser) == usual
    assert superuser.get(admin_url("key", "changelist")).status_code == 200
    assert admin_url("schedule", "add") in superuser.get("/admin/django_backwave/").text
    assert not re.search("By (key|lane|tag|parent)", filters())
    assert "By tag" in filters(tag="vip")
    import_prices.using(key="prices").enqueue("")
    with CaptureQueriesContext(connection) as queries:
        assert admin_menu_labels(superuser, "/admin/auth/user/") == usual
    assert not [each for each in queries if Key._meta.db_table in each["sql"]]
    assert "Keys" in admin_menu_labels(superuser)
    assert "By key" in filters()


@pytest.mark.repeat_on("postgres")
def test_menu_lists_optional_features_if_their_tables_cannot_be_read(superuser, monkeypatch):
    def locked(*_):
        raise OperationalError("database is locked")

    monkeypatch.setattr(used_features, "time_limit", locked)
    assert {"Keys", "Limits", "Schedules"} <= set(admin_menu_labels(superuser))
