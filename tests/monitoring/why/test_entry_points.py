"""The function, the command and the job's page."""

import json
import re
from io import StringIO
from uuid import UUID

import pytest
from asgiref.sync import async_to_sync
from django.core.management import CommandError, call_command

from django_backwave import awhy, operations, why
from django_backwave.core.states import JobState
from django_backwave.store.database import clock
from tests.admin.conftest import VIEW_PERMISSIONS, admin_url, staff_client
from tests.api import handlers
from tests.monitoring.why.support import JOB_NAME, register_live_worker
from tests.support.factories import (
    NOW,
    now_plus,
    ready_job,
)

pytestmark = pytest.mark.django_db


def run_why_command(*args):
    out = StringIO()
    try:
        call_command("backwave_why", *map(str, args), stdout=out)
    except SystemExit as end:
        return end.code, out.getvalue()
    return 0, out.getvalue()


def test_why_accepts_a_result_handle_uuid_or_pasted_text():
    result = handlers.echo.enqueue()
    job_id = UUID(result.id)

    for job in (
        result,
        result.handle,
        job_id,
        job_id.hex.upper(),
        f' "{job_id}"\n',
        f"job={job_id} attempt=1",
    ):
        assert (why(job).id, why(job).state) == (job_id, JobState.READY)
    assert async_to_sync(awhy)(result).act
    with pytest.raises(TypeError, match="id, result or handle, got 7"):
        why(7)


def test_the_command_prints_reasons_and_remedies():
    job = ready_job(run_after=now_plus(60), queue="a\x1b[2J")
    with clock.use_virtual_clock(lambda _: NOW):
        register_live_worker(queues=["other"])
        code, out = run_why_command(job.pk)
        register_live_worker()
        calm, as_json = run_why_command(job.pk, "--json")

    assert (code, calm) == (1, 0)
    assert out.splitlines()[:4] == [
        "shop.send_receipt: ready",
        "It is due in 1 min.",
        f"    To start it immediately, use Run now. In a shell: manage.py backwave_jobs run-now {job.pk}",
        r"Also: No live worker serves the queue 'a\x1b[2J'.",
    ]
    answer = json.loads(as_json)
    [found] = answer.pop("reasons")
    assert answer == {
        "id": str(job.pk),
        "database": "default",
        "name": JOB_NAME,
        "state": "ready",
        "at": "2026-03-01T12:00:00Z",
        "act": False,
    }
    assert (found["code"], found["until"], found["values"]) == (
        "later",
        "2026-03-01T12:01:00Z",
        {"seconds": 60},
    )


@pytest.mark.parametrize(
    ("args", "said"),
    [
        (["41ac56e9"], "'41ac56e9' has no full job id"),
        ([f"{UUID(int=1)} {UUID(int=2)}"], "has 2 job ids"),
        ([UUID(int=1), "--database", "nowhere"], "There is no database 'nowhere'"),
    ],
)
def test_the_command_names_bad_input(args, said):
    with pytest.raises(CommandError, match=said):
        run_why_command(*args)


def test_reason_buttons_need_permission_and_queue_names_are_escaped():
    job = ready_job(queue="<b>%s</b>", run_after=now_plus(1e10))
    operations.pause(queue=job.queue)

    for user, buttons in (
        (staff_client("viewer", *VIEW_PERMISSIONS, "view_pause"), []),
        (staff_client("root", superuser=True), ["Resume", "Run now"]),
    ):
        page = user.get(admin_url("job", "change", job.pk)).content.decode()
        shown = page[page.index("data-code=") : page.index('id="bw-latest"')].partition("<details")[0]
        assert re.findall(r">([\w ]+)</button>", shown) == buttons
        assert "Also: The queue &lt;b&gt;%s&lt;/b&gt; has been paused" in shown


def test_resume_redirects_only_to_safe_next_urls():
    user, pauses = staff_client("root", superuser=True), admin_url("pause", "changelist")
    for back, target in (("/admin/?a=1", "/admin/?a=1"), ("//example.invalid/", pauses), ("/a\nb", pauses)):
        assert (
            user.post(admin_url("pause", "resume"), {"kind": "queue", "target": "q", "next": back}).url
            == target
        )
