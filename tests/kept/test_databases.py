"""A release's database is migrated and its work goes on; and a roll-back works as the docs say."""

from collections import Counter
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta

import pytest
from django.db import connection, transaction

from django_backwave import JobState, first_time, operations, send_event, why
from django_backwave.base import tenants
from django_backwave.core.actions import RequeueResult
from django_backwave.exceptions import ParentPruned
from django_backwave.models import Job, Mark, Outgoing, Worker
from django_backwave.models.readable import has_valid_types
from django_backwave.monitoring.doctor import CheckLimits, Severity
from django_backwave.monitoring.doctor.diagnosis import run_all_checks
from django_backwave.store.operate.actions import carry_out_cancel_requests
from django_backwave.testing import run_jobs, run_schedules, virtual_clock
from tests.kept import rows, story
from tests.kept.handlers import (
    bill,
    gather,
    invoice,
    log_in,
    process,
    publish_prices,
    quote,
    report_tenant,
    reset,
    scrape,
    step,
)
from tests.kept.upgrades import DUMP_TIMES, load_and_migrate, stored_rows
from tests.store.migrate.releases import RELEASES

#: These have no tenants, parts or bounded schedules.
RELEASES_BEFORE_1_1 = [release for release in RELEASES if release.startswith(("0.", "1.0."))]

#: These have no lists of keys and no permits, and a step's result keeps only its declared types.
RELEASES_BEFORE_2_0 = [release for release in RELEASES if release.startswith(("0.", "1."))]

#: These have no detached parents, no requests for a cancel, and no record of how a worker died.
RELEASES_BEFORE_2_1 = [release for release in RELEASES if release.startswith(("0.", "1.", "2.0."))]

#: The jobs that do not succeed in the end, by label.
OTHER_ENDS = {
    "dead": JobState.DEAD_LETTERED,
    "cancelled": JobState.CANCELLED,
    "too late": JobState.CANCELLED,
    "dead parent": JobState.DEAD_LETTERED,
    "held child": JobState.WAITING,
    "doomed parent": JobState.DEAD_LETTERED,
    "doomed child": JobState.CANCELLED,
    "replaced": JobState.DEAD_LETTERED,
    "done by hand": JobState.CANCELLED,
    "outdated": JobState.CANCELLED,
    "dead head": JobState.DEAD_LETTERED,
    "left its sequence": JobState.CANCELLED,
    "behind a dead head": JobState.WAITING,
    "failed loop": JobState.DEAD_LETTERED,
    "failed list": JobState.DEAD_LETTERED,
    "cancelled parent": JobState.CANCELLED,
    "twice cancelled child": JobState.CANCELLED,
    "asked to stop": JobState.CANCELLED,
}


def jobs_by_label():
    jobs = Job.objects.filter(name__startswith="tests.kept.").exclude(name__endswith=".alarm")
    return {job.payload["args"][0]: job for job in jobs}


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("release", RELEASES)
def test_database_of_an_earlier_release_migrates_and_its_jobs_still_run(release):
    load_and_migrate(release)
    has_loops_and_secrets = release not in ("0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0")
    # Projects that upgrade from an older release have no key, and must not need one.
    encryption_settings = story.use_encryption_key() if has_loops_and_secrets else nullcontext()
    use_tenants = nullcontext if release in RELEASES_BEFORE_1_1 else story.use_tenants

    with virtual_clock(DUMP_TIMES[release]) as clock, encryption_settings, use_tenants():
        read_whole(release)
        # The keys are remembered.
        again = step.using(key="receipt:7").enqueue("twice")
        assert (again.created, again.output, again.tags) == (False, "done", ("vip", ("customer", "7")))
        if has_steps := release not in ("0.1.0", "0.2.0"):
            send_event(jobs_by_label()["waits"].pk, "approved", {"by": "ben"})
        if release not in ("0.1.0", "0.2.0", "0.3.0"):
            newer_keys_hold()
            newer_steps_go_on(release)
        if release not in ("0.1.0", "0.2.0", "0.3.0", "0.4.0"):
            assert "secret" not in jobs_by_label()
            assert not reset.enqueue("twice", 7).created
            assert jobs_by_label().keys() >= {"outdated", "newest"}
        assert_workers_death_is_explained(release)
        assert_worker_keeps_what_a_takeover_needs(release)
        carry_out_cancel_requests(using="default")  # as a real worker's sweep does

        runs = run_jobs(until=story.HOUR * 0.6, raise_errors=False)
        assert jobs_by_label()["paused"].job_state is JobState.READY
        operations.resume(queue="held")
        run_jobs()

        jobs = jobs_by_label()
        assert {label: job.job_state for label, job in jobs.items()} == {
            label: OTHER_ENDS.get(label, JobState.SUCCEEDED) for label in jobs
        }
        assert [each.outcome for each in jobs["running"].attempts.order_by("number")] == [
            "abandoned",
            "succeeded",
        ]
        assert Mark.objects.get(job=jobs["failed once"]).attempt == 1  # its effect was not repeated
        if has_steps:
            outputs = [process.get_result(str(jobs[label].pk)).output for label in ("waits", "has its event")]
            assert outputs == [{"by": "ben"}, {"by": "anna"}]
            assert Mark.objects.get(job=jobs["waits"], name="/charge").attempt == 1
        if release != "0.1.0":
            newer_work_went_on(runs, clock)
            with transaction.atomic():
                assert not first_time("bank", "payment-7")
        if release not in ("0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0"):
            sequences_keep_their_order(runs)
            [daily] = run_schedules("kept-daily", until=story.HOUR * 24, run=True)
            assert (daily.key, daily.output) == ("report:2026-03-02", "datetime.date(2026, 3, 2)")
        if has_loops_and_secrets:
            assert_loop_continues_at_its_failed_row()
            assert log_in.get_result(str(jobs["encrypted"].pk)).output == "tok_7"
            assert "deleted" not in jobs
            assert not step.using(queue_name="accounts", key="welcome:anna").enqueue("twice").created
        assert_escaped_output_is_decoded(release)
        assert_job_gets_its_parts_in_order(release)
        assert_tenant_keeps_its_key_and_bounded_schedule(release)
        assert_loop_repeats_its_list_and_visits_only_listed_rows(release)
        assert_recorded_values_keep_their_types(release)
        assert_success_is_recovered_from_the_permit(release)
        assert_detached_parent_keeps_its_place(release)
        assert_twice_cancelled_child_stays_cancelled(release)


def read_whole(release):
    read = [row for model in rows.MODELS for row in model.objects.all() if has_valid_types(row)]
    assert Counter(row._meta.db_table for row in read) == Counter(table for table, _ in stored_rows(release))
    for job in Job.objects.all():
        assert why(job.pk).state is job.job_state
    assert errors() == []


def errors():
    found = run_all_checks(known=[], limits=CheckLimits(), using="default")
    return [each.text for each in found if each.severity is Severity.ERROR]


def newer_keys_hold():
    jobs = jobs_by_label()
    for number, label in ((1, "replacement"), (2, "done by hand")):
        again = invoice.enqueue("twice", number)
        assert (again.created, again.id) == (False, str(jobs[label].pk))
    assert list(operations.requeue([jobs["replaced"].pk]).values()) == [RequeueResult.SUPERSEDED]
    child = step.using(queue_name="billing", after=jobs["done by hand"].pk).enqueue("child of handwork")
    assert [run.result.id for run in run_jobs(queue="billing")] == [child.id]

    bills = [bill.enqueue("twice", payer) for payer in story.make_payers()]
    assert [(each.created, each.key, each.output) for each in bills] == [
        (False, "bill:7007", "user's bill"),
        (False, "bill:7007|auth.Group", "group's bill"),
    ]


def newer_steps_go_on(release):
    waiting, refused = (jobs_by_label()[label].pk for label in ("open quote", "refused quote"))
    kinds = Mark.objects.filter(job_id=refused).values_list("name", "kind")
    suffix = "+" if release in RELEASES_BEFORE_2_0 else ""
    assert dict(kinds) == {"/price": f"step{suffix}", "/yes": f"receive{suffix}", "/filed": "receive"}

    send_event(waiting, "no", "ben")  # not the event that names the step
    run_jobs(queue="billing")
    assert Mark.objects.get(job_id=waiting, name="/yes").done_at is not None
    for job_id in (waiting, refused):
        send_event(job_id, "filed")
    run_jobs(queue="billing")

    assert [quote.get_result(str(job_id)).output for job_id in (waiting, refused)] == [
        ["Decimal('1.50')", "no", "ben"],
        ["Decimal('1.50')", "no", "anna"],
    ]
    assert [mark.attempt for mark in Mark.objects.filter(name="/price")] == [1, 1]


def newer_work_went_on(runs, clock):
    order = [run.result.args[0] for run in runs]
    assert order.index("parent") < order.index("child") < order.index("clean-up")
    assert str(jobs_by_label()["doomed parent"].pk) in order  # its alarm
    starts = {
        label: job.attempts.get().started_at for label, job in jobs_by_label().items() if " of 1" in label
    }
    assert starts["second of 1"] - starts["first of 1"] >= timedelta(seconds=60)

    sent = [message.body for run in runs for message in run.messages]
    assert sorted(sent, key=lambda body: "order" in body) == [{"number": 1}, {"number": 2}, {"order": 7}]
    assert not Outgoing.objects.exists()

    story.declare_schedule()
    made = run_schedules("kept-hourly", "kept-report", "kept-paused", until=story.HOUR / 2, run=True)
    assert [(result.output, result.generation) for result in made] == [("hourly", 2), ("report", 2)]


def sequences_keep_their_order(runs):
    order = [run.result.args[0] for run in runs]
    for name in ("customer:7", "customer:8"):
        assert order.index(f"first of {name}") < order.index(f"second of {name}")

    jobs = jobs_by_label()
    operations.requeue([jobs["left its sequence"].pk])
    step.using(sequence="customer:9", queue_name="webhooks").enqueue("new in its sequence")
    assert run_jobs(queue="webhooks") == []
    operations.discard([jobs["dead head"].pk])
    assert [run.result.args[0] for run in run_jobs(queue="webhooks")] == [
        "behind a dead head",
        "left its sequence",
        "new in its sequence",
    ]


def assert_escaped_output_is_decoded(release):
    if not release.startswith("0."):
        scraped = scrape.get_result(str(jobs_by_label()["escaped output"].pk))
        assert scraped.output == "NUL \0 and half an emoji \ud83c"


def assert_loop_continues_at_its_failed_row():
    story.make_teams(5)  # the fifth is past the last key, which the loop has stored
    operations.requeue([jobs_by_label()["failed loop"].pk])

    outputs = [run.result.output for run in run_jobs(queue="loops")]

    assert outputs == [4, "greeting for team 3", "greeting for team 4"]


def assert_job_gets_its_parts_in_order(release):
    if release in RELEASES_BEFORE_1_1:
        return
    gathered = gather.get_result(str(jobs_by_label()["waits for parts"].pk))

    assert gathered.output == ["unfinished part", "finished part"]


def assert_tenant_keeps_its_key_and_bounded_schedule(release):
    if release in RELEASES_BEFORE_1_1:
        return
    with tenants.activated("acme"):
        again = report_tenant.using(key="receipt:7").enqueue("twice")
        deliveries = run_schedules("kept-delivery", until=timedelta(weeks=10), run=True)

    assert (again.created, again.key, again.output) == (False, "acme/receipt:7", "acme")
    assert [(delivery.enqueued_at, delivery.output) for delivery in deliveries] == [
        (datetime(2026, 3, 16, 8, tzinfo=UTC), "acme"),
        (datetime(2026, 3, 30, 7, tzinfo=UTC), "acme"),  # summer time has begun
    ]


def assert_loop_repeats_its_list_and_visits_only_listed_rows(release):
    if release in RELEASES_BEFORE_2_0:
        return
    # 30 has left the list that failed, and 35 and 60 are newer than the loop.
    story.make_vouchers(10, 20, 35, 40, 50, 60)
    operations.requeue([jobs_by_label()["failed list"].pk])

    assert [run.result.output for run in run_jobs(queue="vouchers")] == [4]
    # The repeated list has kept its idempotency key, so it enqueues nothing.
    assert [run.result.output for run in run_jobs(queue="redeemed")] == ["voucher 50"]


def assert_recorded_values_keep_their_types(release):
    if release in RELEASES_BEFORE_2_0:
        return
    job = jobs_by_label()["exact values"]

    assert publish_prices.get_result(str(job.pk)).output == (
        "[{7: [Decimal('9.90'), datetime.date(2026, 3, 1)]}, Decimal('0.10')]"
    )
    assert Mark.objects.get(job=job, name="/prices").attempt == 1


def assert_success_is_recovered_from_the_permit(release):
    # SQLite has no strict levels, so nothing looks for permits there.
    if release in RELEASES_BEFORE_2_0 or connection.vendor == "sqlite":
        return
    committed = step.get_result(str(jobs_by_label()["committed"].pk))

    assert (committed.output, committed.tags) == ("from the permit", ("paid",))


def assert_workers_death_is_explained(release):
    if release in RELEASES_BEFORE_2_1:
        return
    reasons = {reason.code: reason for reason in why(jobs_by_label()["crashed"].pk).reasons}

    assert "SIGSEGV" in reasons["worker-killed"].text


def assert_worker_keeps_what_a_takeover_needs(release):
    if release in RELEASES_BEFORE_2_1:
        return
    worker = Worker.objects.get(name=story.WORKER)

    assert (worker.lease, worker.process_scope) == (60.0, "scope of shop-1")


def assert_detached_parent_keeps_its_place(release):
    if release in RELEASES_BEFORE_2_1:
        return
    report = step.get_result(str(jobs_by_label()["report without a part"].pk))

    assert [parent.output for parent in report.parents()] == ["remaining part"]
    with pytest.raises(ParentPruned):
        list(report.parents(as_given=True))


def assert_twice_cancelled_child_stays_cancelled(release):
    if release in RELEASES_BEFORE_2_1:
        return
    operations.requeue([jobs_by_label()["cancelled parent"].pk])

    assert [run.result.output for run in run_jobs(queue="orders")] == ["cancelled parent"]
