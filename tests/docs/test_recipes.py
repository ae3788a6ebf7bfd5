"""Each recipe is run as the page shows it, and does what its text says."""

import csv
import logging
import re
import shlex
import subprocess
import sys
from datetime import UTC, date, datetime, timedelta
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest
import sentry_sdk
from django.contrib.sessions.models import Session
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, models, transaction
from django.db.models import F
from django.http import HttpResponse
from django.template import Context, Template
from django.test.utils import isolate_apps
from django.utils import timezone
from django.views.decorators.csrf import csrf_exempt

from django_backwave import Backoff, JobState, SlowDown, Snooze, operations, schedules
from django_backwave.models import Job
from django_backwave.testing import enqueued_jobs, run_jobs, run_schedules, virtual_clock
from tests.app.models import Account
from tests.docs.code_blocks import DOCS, ROOT, code_blocks, find_code_block
from tests.docs.project import Project
from tests.docs.support import failing_once, run_with_retries
from tests.docs.walkthrough import run_shell_line, user_environment

PAGE = DOCS / "recipes.md"
IMPORTS, *CODE = (block.code for block in code_blocks(PAGE))
RECIPES = dict(zip(re.findall(r"^## (.*)", PAGE.read_text(), re.MULTILINE), CODE, strict=True))

#: The recipes for which the page links to an example in a guide.
LINKED = {
    "Write to the database exactly once": find_code_block("failures.md", "def take_from_stock"),
    "A nightly report": find_code_block("schedules.md", "def build_report"),
    "An API with a rate limit": find_code_block("limits.md", "crm = ")
    + find_code_block("limits.md", "def pull_contact"),
    "A batch with a callback": find_code_block("workflows.md", "def count_book"),
    "Debounce": find_code_block("unique.md", "def reindex"),
    "A progress bar": find_code_block("progress.md", "def pack_parcel"),
    "Webhooks in order": find_code_block("sequences.md", "def deliver_webhook"),
    "Fair turns for tenants": find_code_block("limits.md", "def sync_contact"),
}


class CardDeclined(Exception):
    pass


#: The names that the examples don't import.
GIVEN = (CardDeclined, F, HttpResponse, SlowDown, csrf_exempt, csv, date, logging, timedelta)
CLIENTS = ("gateway", "payments", "reports", "requests", "search", "verified_event")
HELPERS = ("post_event", "read_rows", "save_rows", "send_reminder")

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def load_recipe(empty_registries):
    def exec_module(title, **given):  # by this name `schedule()` knows an import
        names = {"__name__": "shop.jobs", "transaction": transaction, "timezone": timezone, **given}
        names |= {each.__name__: each for each in GIVEN} | {name: Mock() for name in CLIENTS + HELPERS}
        exec(IMPORTS + (RECIPES | LINKED)[title], names)  # noqa: S102
        return SimpleNamespace(**names)

    return exec_module


def name_of_test(title):
    return f"test_{re.sub(r'\W+', '_', title.lower())}"


@pytest.mark.parametrize("title", RECIPES)
def test_a_recipe_is_short_and_has_a_test(title):
    assert len(RECIPES[title].splitlines()) <= 15
    assert name_of_test(title) in globals()


def test_each_linked_recipe_has_a_test():
    titles = re.findall(r"^- \[(.*)\]\(", PAGE.read_text(), re.MULTILINE)

    assert titles == list(LINKED)
    assert [title for title in titles if name_of_test(title) not in globals()] == []


def test_charge_an_order_once(load_recipe):
    shop = load_recipe("Charge an order once")
    shop.gateway.charge.side_effect = [ConnectionError, "ch_1"]
    results = [shop.charge.enqueue(7, 1999) for _ in range(2)]

    run_jobs(until=timedelta(hours=1), raise_errors=False)

    first, second = shop.gateway.charge.call_args_list
    assert (first, [each.wait(0) for each in results]) == (second, ["ch_1", "ch_1"])


def test_a_declined_payment_is_not_repeated_and_the_next_one_is_charged(load_recipe):
    shop = load_recipe("Charge an order once")
    shop.gateway.charge.side_effect = [CardDeclined, "ch_2"]
    for payment_id in (1, 1, 2, 2):
        result = shop.charge.enqueue(payment_id, 1999)
        run_jobs(until=timedelta(hours=1))

    declined, paid = (each.kwargs["idempotency_key"] for each in shop.gateway.charge.call_args_list)
    assert (declined != paid, result.wait(0)) == (True, "ch_2")


@pytest.fixture
def stock_model():
    with isolate_apps("tests.app"):

        class Stock(models.Model):  # noqa: DJ008
            item = models.CharField(max_length=20)
            pieces = models.IntegerField()

            class Meta:
                app_label = Account._meta.app_label

    with connection.schema_editor() as editor:
        editor.create_model(Stock)
    yield Stock
    with connection.schema_editor() as editor:
        editor.delete_model(Stock)


def test_write_to_the_database_exactly_once(load_recipe, stock_model):
    stock_model.objects.create(item="tea", pieces=100)
    load_recipe("Write to the database exactly once", Stock=stock_model).take_from_stock.enqueue("tea", 30)

    run_jobs()

    assert stock_model.objects.get().pieces == 70


def test_a_nightly_report(load_recipe):
    shop = load_recipe("A nightly report")
    with virtual_clock(datetime(2027, 3, 27, 12, tzinfo=UTC)):
        run_schedules("shop.jobs.build_report", until=timedelta(days=2))
        run_jobs()

    assert shop.reports.build.call_args_list == [call(date(2027, 3, 27)), call(date(2027, 3, 28))]


def test_run_now_does_not_duplicate_the_nightly_report(load_recipe):
    shop, name = load_recipe("A nightly report"), "shop.jobs.build_report"
    with virtual_clock(datetime(2027, 3, 1, 12, tzinfo=UTC)):
        run_schedules(name, until=timedelta(days=1), run=True)
        assert not schedules.run_now(name).created
        run_schedules(name, until=timedelta(hours=12), run=True)
        assert schedules.run_now(name).created  # at 1:00 in Berlin
        run_schedules(name, until=timedelta(hours=12), run=True)

    assert shop.reports.build.call_args_list == [call(date(2027, 3, 1)), call(date(2027, 3, 2))]


def test_an_api_with_a_rate_limit(load_recipe):
    shop = load_recipe("An API with a rate limit")
    refused = Mock(status_code=429, headers={"Retry-After": "120"})
    shop.requests.get.side_effect = [refused, Mock(status_code=200), Mock(status_code=200)]
    with virtual_clock():
        shop.pull_contact.enqueue(1)
        run_jobs()
        shop.push_contact.enqueue(2)

        assert run_jobs(until=timedelta(seconds=110)) == []
        assert [each.outcome for each in run_jobs(until=timedelta(seconds=20))] == ["succeeded"] * 2


def test_a_batch_with_a_callback(load_recipe):
    result = load_recipe("A batch with a callback").count_book(["one two", "three"])

    run_jobs()

    assert result.wait(0) == 3


def test_a_dead_lettered_part_holds_the_callback(load_recipe):
    result = load_recipe("A batch with a callback").count_book(["one two", None])

    run_jobs(until=timedelta(days=1), raise_errors=False)

    result.refresh()
    assert result.state is JobState.WAITING
    assert result.parents().counts() == {JobState.SUCCEEDED: 1, JobState.DEAD_LETTERED: 1}


def test_debounce(load_recipe, monkeypatch):
    shop = load_recipe("Debounce")
    with virtual_clock() as clock:
        monkeypatch.setattr(timezone, "now", lambda: clock.now)
        for _ in range(3):
            shop.product_changed(7)
            assert run_jobs(until=timedelta(seconds=50)) == []
        run_jobs(until=timedelta(seconds=11))
        shop.product_changed(7)
        run_jobs(until=timedelta(seconds=61))

    assert shop.search.update.call_args_list == [call(7), call(7)]


def test_debounce_cancels_a_job_that_waits_for_a_retry(load_recipe):
    shop = load_recipe("Debounce")
    shop.search.update.side_effect = [ConnectionError, None, None]
    shop.reindex.using(backoff=Backoff(base=600, cap=600, jitter=0)).enqueue(7)
    run_jobs(raise_errors=False)

    shop.product_changed(7)

    assert [each.outcome for each in run_jobs(until=timedelta(hours=1))] == ["succeeded"]


@pytest.fixture
def progress_recipe(load_recipe, monkeypatch):
    warehouse = SimpleNamespace(items_of=lambda order_id: ["tea", "cup", "pot"], pack=Mock())
    monkeypatch.setitem(sys.modules, "shop.warehouse", warehouse)
    return load_recipe("A progress bar")


def test_a_progress_bar(progress_recipe):
    template = Template(find_code_block("progress.md", "{% backwave_progress"))
    result = progress_recipe.pack_parcel.enqueue(7)

    def shown():
        return template.render(Context({"order": SimpleNamespace(parcel_job=result.id)}))

    assert 'data-state="waiting"' in shown()
    run_jobs()
    result.refresh()
    assert 'data-state="succeeded"' in shown()
    assert progress_recipe.pack.call_args_list == [call("tea"), call("cup"), call("pot")]
    assert (result.progress.done, result.progress.total) == (3, 3)


@pytest.fixture
def third_row_saved_hook():
    """Return a mock that is called once, when the third row has been saved."""
    then, saved = Mock(), count(1)

    def receiver(sender, **_):
        if sender is Account and next(saved) == 3:
            then()

    models.signals.post_save.connect(receiver)
    yield then
    models.signals.post_save.disconnect(receiver)


def run_with_a_cancel(result, moment):
    with virtual_clock() as clock:
        moment.side_effect = lambda *_: (result.cancel(), clock.advance(seconds=6))
        return [each.outcome for each in run_jobs()]


def run_with_a_failure(moment):
    moment.side_effect = OperationalError
    return [each.outcome for each in run_jobs(until=timedelta(hours=1), raise_errors=False)]


def test_a_cancel_stops_the_progress_bar(progress_recipe):
    result = progress_recipe.pack_parcel.enqueue(7)

    assert (run_with_a_cancel(result, progress_recipe.pack), progress_recipe.pack.call_count) == (
        ["cancelled"],
        1,
    )


@pytest.fixture
def import_recipe(load_recipe):
    def save_rows(rows):
        for row in rows:
            Account.objects.create(cents=row)

    shop = load_recipe("A long import")
    shop.read_rows.return_value = [1, 2, 3, 4, 5]
    shop.save_rows.side_effect = save_rows
    return shop


def imported_amounts():
    return sorted(Account.objects.values_list("cents", flat=True))


def test_a_long_import(import_recipe, third_row_saved_hook):
    result = import_recipe.import_file.enqueue(7, chunk_size=2)

    assert (run_with_a_failure(third_row_saved_hook), imported_amounts()) == (
        ["failed", "succeeded"],
        [1, 2, 3, 4, 5],
    )
    result.refresh()
    assert (result.progress.done, result.progress.total) == (5, 5)


def test_a_cancelled_import_keeps_its_finished_chunks(import_recipe, third_row_saved_hook):
    result = import_recipe.import_file.enqueue(7, chunk_size=2)

    assert (run_with_a_cancel(result, third_row_saved_hook), imported_amounts()) == (
        ["cancelled"],
        [1, 2, 3, 4],
    )


@pytest.mark.parametrize("read", [UnicodeError, csv.Error, [1] * 2001], ids=["encoding", "syntax", "size"])
def test_a_bad_file_is_neither_imported_nor_retried(import_recipe, read):
    import_recipe.read_rows.side_effect = [read]
    import_recipe.import_file.enqueue(7, chunk_size=2)

    [only] = run_jobs(until=timedelta(hours=1))

    assert (only.result.state, imported_amounts()) == (JobState.DEAD_LETTERED, [])


@pytest.fixture
def meeting_recipe(load_recipe, monkeypatch):
    """Return the recipe with the meeting 7, which begins in ten days; ``day(n)`` is n days from now."""
    with isolate_apps("tests.app"):

        class Meeting(models.Model):  # noqa: DJ008
            begins_at = models.DateTimeField()
            remind_at = models.DateTimeField(null=True)

            class Meta:
                app_label = Account._meta.app_label

    with connection.schema_editor() as editor:
        editor.create_model(Meeting)
    start = datetime(2027, 3, 1, 12, 0, 0, 123456, tzinfo=UTC)
    with virtual_clock(start) as clock:
        monkeypatch.setattr(timezone, "now", lambda: clock.now)
        shop = load_recipe("A reminder at a date", Meeting=Meeting, day=lambda n: start + timedelta(days=n))
        Meeting.objects.create(pk=7, begins_at=shop.day(10))
        yield shop
    with connection.schema_editor() as editor:
        editor.delete_model(Meeting)


@pytest.mark.parametrize("days", [[5], [3, 5], [8, 5], [5, 3, 5]], ids=["set", "later", "earlier", "back"])
def test_a_reminder_at_a_date(meeting_recipe, days):
    for day in days:
        meeting_recipe.set_reminder(7, meeting_recipe.day(day))

    for until, calls in ((4.99, []), (5, [call(7)]), (20, [call(7)])):
        run_jobs(until=meeting_recipe.day(until))
        assert meeting_recipe.send_reminder.call_args_list == calls


def test_a_dropped_reminder_is_not_sent(meeting_recipe):
    meeting_recipe.set_reminder(7, meeting_recipe.day(5))
    meeting_recipe.set_reminder(7, None)

    run_jobs(until=meeting_recipe.day(20))

    meeting_recipe.send_reminder.assert_not_called()


def test_a_refused_reminder_is_retried(meeting_recipe):
    meeting_recipe.send_reminder.side_effect = [OSError("429 Too Many Requests"), None]
    meeting_recipe.set_reminder(7, meeting_recipe.day(0.5))

    assert run_with_retries() == ["failed", "succeeded"]
    assert meeting_recipe.send_reminder.call_args_list == [call(7), call(7)]
    assert meeting_recipe.Meeting.objects.get().remind_at is None


def test_a_reminder_that_is_always_refused_is_dead_lettered(meeting_recipe):
    meeting_recipe.send_reminder.side_effect = OSError("429 Too Many Requests")
    meeting_recipe.set_reminder(7, meeting_recipe.day(5))

    runs = run_jobs(until=meeting_recipe.day(5) + timedelta(minutes=15), raise_errors=False)

    assert runs[-1].result.state is JobState.DEAD_LETTERED


def test_saving_the_same_reminder_twice_makes_one_job(meeting_recipe):
    for _ in range(2):
        meeting_recipe.set_reminder(7, meeting_recipe.day(5))

    assert len(enqueued_jobs()) == 1


def test_a_reminder_that_is_moved_during_sending_keeps_its_new_time(meeting_recipe):
    meeting_recipe.send_reminder.side_effect = lambda pk: meeting_recipe.set_reminder(
        pk, meeting_recipe.day(8)
    )
    meeting_recipe.set_reminder(7, meeting_recipe.day(5))

    run_jobs(until=meeting_recipe.day(6))

    assert meeting_recipe.Meeting.objects.get().remind_at == meeting_recipe.day(8)


def test_a_reminder_is_not_sent_after_the_meeting_has_begun(meeting_recipe):
    meeting_recipe.set_reminder(7, meeting_recipe.day(5))
    [waiting] = enqueued_jobs()
    waiting.cancel()
    run_jobs(until=meeting_recipe.day(11))
    operations.requeue([waiting.id])

    assert [each.outcome for each in run_jobs()] == ["succeeded"]
    meeting_recipe.send_reminder.assert_not_called()


@pytest.fixture
def sequence_recipe(load_recipe, clock):
    """Return the recipe with three events enqueued. The second, whose job is ``bad``, always fails."""

    def post_event(customer_id, event):
        if event == "bad":
            raise ConnectionError

    shop = load_recipe("Skip a failed job in a sequence")
    shop.post_event.side_effect = post_event
    _, shop.bad, _ = (shop.deliver_event.enqueue(7, event) for event in ("paid", "bad", "shipped"))
    return shop


def posted_events(shop):
    return [each.args[1] for each in shop.post_event.call_args_list]


def test_skip_a_failed_job_in_a_sequence(sequence_recipe, caplog):
    run_jobs(until=timedelta(seconds=40), raise_errors=False)

    sequence_recipe.bad.refresh()
    assert posted_events(sequence_recipe) == ["paid", *["bad"] * 5, "shipped"]
    assert sequence_recipe.bad.state is JobState.CANCELLED
    assert f"Skipping the failed job {sequence_recipe.bad.id}" in caplog.messages


def test_a_requeued_event_runs_last_even_if_its_skip_is_repeated(sequence_recipe):
    run_with_retries()
    sequence_recipe.post_event.reset_mock(side_effect=True)
    sequence_recipe.deliver_event.enqueue(7, "delivered")

    operations.requeue([sequence_recipe.bad.id])
    sequence_recipe.skip_failed.func(sequence_recipe.bad.id)
    run_jobs()

    assert posted_events(sequence_recipe) == ["delivered", "bad"]


def test_a_webhook_whose_enqueue_fails_is_accepted_the_next_time(load_recipe, rf):
    shop = load_recipe("A webhook that comes twice")
    shop.verified_event.return_value = {"id": "evt_1"}
    with failing_once("INSERT", Job), pytest.raises(OperationalError):
        shop.webhook(rf.post("/"))

    shop.webhook(rf.post("/"))
    run_jobs()

    shop.payments.apply.assert_called_once()


def test_a_webhook_that_comes_twice(load_recipe, rf):
    shop = load_recipe("A webhook that comes twice")
    shop.verified_event.return_value = {"id": "evt_1"}

    assert [shop.webhook(rf.post("/")).status_code for _ in range(2)] == [204, 204]
    run_jobs()

    assert shop.payments.apply.call_args_list == [call({"id": "evt_1"})]


def test_webhooks_in_order(load_recipe):
    shop = load_recipe("Webhooks in order")
    shop.deliver_webhook.using(run_after=timedelta(minutes=30)).enqueue(1, "paid")
    shop.deliver_webhook.enqueue(1, "shipped")
    shop.deliver_webhook.enqueue(2, "other")

    runs = run_jobs(until=timedelta(hours=1))

    assert [each.result.args[1] for each in runs] == ["other", "paid", "shipped"]


def test_fair_turns_for_tenants(load_recipe):
    shop = load_recipe("Fair turns for tenants")
    for tenant in "aaaaab":
        shop.sync_contact.enqueue(tenant, 7)

    runs = run_jobs()

    assert "b" in [each.result.args[0] for each in runs[:2]]


RECEIPT_JOB = """
@job
def send_receipt(order_id):
    if order_id != 7:
        raise GiveUp("no such order")
    return "sent"
"""


@pytest.mark.slow
def test_enqueue_from_the_command_line(tmp_path):
    project = Project(tmp_path, jobs=IMPORTS + RECEIPT_JOB)
    *command, code = shlex.split(RECIPES["Enqueue from the command line"].removeprefix("$ python manage.py"))
    waiting_code = code.replace(".id", ".wait(timeout=600)")

    assert project.manage(*command, code) == f"{Job.objects.get().pk}\n"
    assert "order_id" in project.manage(*command, code.replace("7", ""), status=1)
    with project.worker():
        assert project.manage(*command, waiting_code) == "sent\n"
        assert "JobFailed" in project.manage(*command, waiting_code.replace("7", "8"), status=1)


def test_a_management_command_on_a_schedule(load_recipe):
    load_recipe("A management command on a schedule", call_command=call_command)
    Session.objects.create(pk="expired", expire_date=timezone.now() - timedelta(days=1))
    valid = Session.objects.create(pk="valid", expire_date=timezone.now() + timedelta(days=1))

    with virtual_clock(datetime(2027, 6, 1, tzinfo=UTC)):
        run_schedules("shop.jobs.clear_sessions", until=timedelta(days=1), run=True)

    assert list(Session.objects.all()) == [valid]
    assert timezone.localtime(Job.objects.get().due_at).hour == 3


@pytest.mark.parametrize(
    ("ending", "outcome"),
    [(CommandError(), "failed"), (SystemExit(1), "failed"), (SystemExit(0), "succeeded")],
)
def test_a_scheduled_command_runs_once_and_its_ending_is_the_outcome(load_recipe, ending, outcome):
    shop = load_recipe("A management command on a schedule", call_command=Mock(side_effect=ending))
    shop.clear_sessions.enqueue()

    assert run_with_retries() == [outcome]


@pytest.fixture
def check_ins():
    """Yield the list of the check-ins that Sentry's SDK would send."""
    sent = []

    class RecordingTransport(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            sent.extend(item.payload.json for item in envelope.items if item.type == "check_in")

    # Integrations would patch Django for all later tests.
    client = sentry_sdk.Client(transport=RecordingTransport(), default_integrations=False)
    sentry_sdk.get_global_scope().set_client(client)
    yield sent
    sentry_sdk.get_global_scope().set_client(None)
    client.close()


@pytest.mark.parametrize("interruption", [ConnectionError(), Snooze(60)])
def test_a_cron_monitor_in_sentry(load_recipe, check_ins, interruption):
    shop = load_recipe("A cron monitor in Sentry", sentry_sdk=sentry_sdk)
    shop.reports.send_digests.side_effect = [interruption, None]

    with virtual_clock(datetime(2027, 6, 1, tzinfo=UTC)):
        run_schedules("shop.jobs.send_digests", until=timedelta(hours=2))
        assert Job.objects.get().due_at == datetime(2027, 6, 1, 1, tzinfo=UTC)
        run_with_retries()

    assert [each["status"] for each in check_ins] == ["in_progress", "error", "in_progress", "ok"]
    assert {each["monitor_slug"] for each in check_ins} == {"send-digests"}
    assert check_ins[0]["monitor_config"]["schedule"] == {"type": "crontab", "value": "0 3 * * *"}
    assert check_ins[0]["monitor_config"]["timezone"] == "Europe/Berlin"


@pytest.mark.slow
def test_wagtail(tmp_path):
    venv, site = tmp_path / "venv", tmp_path / "site"
    subprocess.run([sys.executable, "-m", "venv", venv], check=True)
    user = user_environment(venv / "bin") | {"PYTHONPATH": str(ROOT)}
    run_shell_line("python -m pip install wagtail cronsim && wagtail start mysite site", "", tmp_path, user)
    with (site / "mysite" / "settings" / "base.py").open("a") as settings:
        settings.write(RECIPES["Wagtail"])
    add = "HomePage.objects.get().add_child(instance=HomePage(title='Zebra'))"
    find = "print('found', len(HomePage.objects.search('zebra')))"

    run_shell_line("python manage.py migrate", "", site, user)
    run_shell_line(f'python manage.py shell -c "{add}; {find}"', "found 0", site, user)
    run_shell_line("python manage.py backwave_worker --drain", "outcome=succeeded", site, user)
    run_shell_line(f'python manage.py shell -c "{find}"', "found 1", site, user)
