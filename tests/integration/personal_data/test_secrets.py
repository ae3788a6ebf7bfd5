"""Secrets in each way to enqueue, in errors and logs, and through a rotation of keys."""

import copy
import json
import pickle
from datetime import timedelta
from importlib import import_module
from uuid import uuid4

import pytest
from asgiref.sync import async_to_sync
from django.urls import reverse

from django_backwave import JobState, PreparedEnqueue, Secret, operations, schedules, why
from django_backwave.base import encryption
from django_backwave.checks import check_handlers, check_settings
from django_backwave.exceptions import InvalidArguments, MissingEncryptionKey
from django_backwave.management.manifest.parameters import find_parameter_breaking_changes, parameter_types_of
from django_backwave.models import Job, Schedule
from django_backwave.testing import assert_enqueued, assert_not_enqueued, run_jobs, run_schedules
from tests.integration.personal_data.support import MARKER, NEW_KEY, OLD_KEY, columns_with_marker, use_keys

pytestmark = pytest.mark.django_db

HOURLY = "0 * * * *"

WAYS_TO_ENQUEUE = {
    "string": lambda task: task.enqueue(7, MARKER),
    "secret": lambda task: task.enqueue(7, token=Secret(MARKER)),
    "async": lambda task: async_to_sync(task.aenqueue)(7, MARKER),
    "many": lambda task: task.get_backend().enqueue_many(task, [((7, MARKER), {})]),
    "prepared": lambda task: PreparedEnqueue.loads(task.prepare(7, MARKER).dumps()).enqueue(),
    "replacing": lambda task: [
        task.using(key="k", on_conflict="replace").enqueue(7, each) for each in ("old", MARKER)
    ],
    "sequence": lambda task: task.using(sequence="s").enqueue(7, MARKER),
    "stored schedule": lambda task: (
        schedules.put("s", task, HOURLY, args=[7, MARKER]),
        schedules.run_now("s"),
    ),
}


@pytest.mark.parametrize("way", WAYS_TO_ENQUEUE)
def test_handler_gets_the_secret_and_no_table_has_it(jobs, clock, way):
    WAYS_TO_ENQUEUE[way](jobs.connect)

    assert_enqueued(jobs.connect, 7, MARKER)
    assert_not_enqueued(jobs.connect, 7, "another")
    run_jobs()
    assert jobs.seen == [MARKER]
    assert columns_with_marker() == set()


def test_schedule_declared_in_code_enqueues_encrypted_jobs(jobs, clock, write_module):
    source = f"""
        from django_backwave import schedule
        from {jobs.__name__} import connect
        schedule(connect, {HOURLY!r}, args=[7, {MARKER!r}])
    """
    import_module(write_module(source))
    run_schedules(jobs.connect.job_name, until=timedelta(hours=1))
    run_jobs()

    assert jobs.seen == [MARKER]
    assert columns_with_marker() == set()


def test_requeue_run_again_and_copy_keep_the_secret(jobs):
    result = jobs.connect.using(key="k").enqueue(7, MARKER)
    result.cancel()
    result.requeue()
    run_jobs()
    operations.run_again([result.id])
    jobs.connect.enqueue(*result.args)
    run_jobs()

    assert jobs.seen == [MARKER] * 3
    assert columns_with_marker() == set()


@pytest.mark.parametrize("text", ["", " ", "\0\ud800é😀\n"], ids=ascii)
def test_any_string_arrives_unchanged(jobs, text):
    jobs.connect.enqueue(7, text)
    run_jobs()

    assert jobs.seen == [text]


def test_secret_can_be_copied_but_not_formatted_or_pickled():
    secret = Secret(MARKER)

    assert copy.deepcopy(secret) == copy.copy(secret) == MARKER
    for convert in (str, "{}".format, pickle.dumps, json.dumps):
        with pytest.raises(TypeError):
            convert(secret)


def test_enqueue_leaves_the_callers_object_unchanged(jobs):
    jobs.log_in.enqueue(login := jobs.Login("ana", MARKER))

    assert type(login.password) is str


def test_enqueue_without_keys_fails_and_says_how_to_make_one(jobs, settings):
    use_keys(settings)

    with pytest.raises(MissingEncryptionKey, match="generate_key"):
        jobs.connect.enqueue(7, MARKER)


@pytest.mark.parametrize("name", ["keyed_by_secret", "sequenced_by_secret", "taking_turns_by_secret"])
def test_format_that_names_a_secret_is_refused(jobs, name):
    with pytest.raises(InvalidArguments, match=r"got Secret\(…\)"):
        getattr(jobs, name).enqueue(MARKER)


@pytest.mark.parametrize("name", ["decorated", "decorated_optional"])
def test_decorator_that_adds_an_argument_needs_the_secret_named_or_wrapped(jobs, name):
    task = getattr(jobs, name)
    with pytest.raises(InvalidArguments, match="by name"):
        task.enqueue(MARKER)
    task.enqueue(token=MARKER)
    task.enqueue(Secret(MARKER))
    run_jobs()

    assert jobs.seen == [MARKER] * 2
    assert columns_with_marker() == set()


def test_plain_task_with_a_secret_is_refused_and_reported(write_module, settings):
    settings.TASKS = {"default": {"BACKEND": "django_backwave.BackWaveBackend"}}
    source = "from django.tasks import task\nfrom django_backwave import Secret\n@task\ndef f(a: Secret): ..."

    with pytest.raises(InvalidArguments, match="@job"):
        import_module(write_module(source)).f.enqueue(MARKER)
    assert "django_backwave.E017" in [each.id for each in check_handlers()]


def test_jobs_from_before_the_annotation_get_a_secret(jobs):
    login = {"$object": ["Login", {"user": "ana", "password": MARKER}]}
    for task, args in ((jobs.connect, [7, MARKER]), (jobs.log_in, [login])):
        payload = {"args": args, "kwargs": ["typed/1", {}]}
        Job.objects.filter(pk=jobs.record_arguments.enqueue().id).update(name=task.job_name, payload=payload)
    run_jobs()

    assert jobs.seen == [MARKER] * 2


def test_schedule_from_before_the_annotation_enqueues_encrypted_jobs(jobs):
    schedules.put("s", jobs.record_arguments, HOURLY, args=[7, MARKER])
    Schedule.objects.update(job_name=jobs.connect.job_name)
    schedules.run_now("s")

    assert columns_with_marker() == {"schedule.call"}
    assert schedules.put("s", jobs.connect, HOURLY, args=[7, MARKER])
    assert columns_with_marker() == set()


def test_manifest_allows_adding_the_annotation_and_reports_removing_it(jobs):
    types = parameter_types_of(jobs.connect)

    assert not list(find_parameter_breaking_changes({}, types, {"token"}))
    assert list(find_parameter_breaking_changes(types, {}, {"token"}))


def test_dict_that_looks_like_a_stored_secret_stays_a_dict(jobs):
    lookalike = {"$secret": encryption.encrypt(Secret(MARKER))}
    jobs.record_arguments.enqueue(lookalike, Secret("real"))
    run_jobs()

    assert jobs.seen == [(lookalike, "real")]


@pytest.mark.parametrize("name", ["leak", "leak_async", "leak_in_step"])
@pytest.mark.parametrize("text", [f"{MARKER} é/'\"\\\n", MARKER * 4000], ids=["quoted", "long"])
def test_stored_errors_and_logs_mask_the_secret(jobs, name, text):
    result = getattr(jobs, name).enqueue(text)
    run_jobs()
    result.refresh()

    assert "token=Secret(…)" in result.errors[-1].traceback
    assert "sending Secret(…)" in result.log()
    assert columns_with_marker() == set()


@pytest.mark.parametrize("keys", [[], [NEW_KEY], ["malformed"]], ids=["none", "other", "malformed"])
def test_job_waits_for_its_key_and_why_says_so(jobs, settings, clock, keys):
    result = jobs.connect.enqueue(7, MARKER)
    use_keys(settings, *keys)

    run_jobs(raise_errors=False)
    assert "lack the encryption key" in str(why(result))
    clock.advance(timedelta(hours=2))
    run_jobs(raise_errors=False)
    assert "no worker had the encryption key" in str(why(result))
    assert Job.objects.values_list("state", "failures").get() == (JobState.QUARANTINED, 0)

    use_keys(settings, OLD_KEY)
    result.requeue()
    run_jobs()
    assert jobs.seen == [MARKER]


def test_rotation_keeps_waiting_jobs_and_stored_schedules_working(jobs, settings, clock):
    def put(text="scheduled"):
        return schedules.put("s", jobs.connect, HOURLY, args=[7, text])

    assert [put("first"), put(), put()] == [True, True, False]
    jobs.connect.enqueue(7, "before")
    use_keys(settings, OLD_KEY, NEW_KEY)
    assert not put()
    use_keys(settings, NEW_KEY, OLD_KEY)
    jobs.connect.using(run_after=timedelta(minutes=1)).enqueue(7, "during")
    assert [put(), put()] == [True, False]
    run_jobs()
    use_keys(settings, NEW_KEY)
    run_schedules("s", until=timedelta(hours=1))
    run_jobs()

    assert jobs.seen == ["before", "during", "scheduled"]


def test_storing_the_same_set_of_secrets_reports_no_change(jobs):
    contact = jobs.Contact({Secret(str(number)) for number in range(10)})

    assert [schedules.put("s", jobs.record_arguments, HOURLY, args=[contact]) for _ in range(2)] == [
        True,
        False,
    ]


@pytest.mark.parametrize("keys", [OLD_KEY, [OLD_KEY, OLD_KEY[:-2]], [None], [OLD_KEY + "é"], {OLD_KEY: 1}])
def test_check_reports_malformed_keys_without_printing_them(settings, keys):
    settings.BACKWAVE = {"ENCRYPTION_KEYS": keys}

    [error] = check_settings()

    assert "generate_key" in str(error)
    assert OLD_KEY[:8] not in str(error)


def test_check_reports_the_missing_extra(jobs, monkeypatch):
    assert check_settings() == []
    monkeypatch.setattr(encryption, "IS_INSTALLED", False)

    assert "django-backwave[encryption]" in check_settings()[0].hint


def test_check_reports_secret_handlers_only_without_keys(jobs, settings):
    def errors():
        return "\n".join(str(each) for each in check_handlers() if each.id.endswith("E017"))

    assert not errors()
    use_keys(settings)
    assert jobs.log_in.job_name in errors()
    assert jobs.record_arguments.job_name not in errors()
    assert "generate_key" in errors()


def test_admin_enqueues_and_copies_a_secret_without_showing_it(jobs, admin_client):
    url = f"{reverse('admin:django_backwave_job_enqueue')}?job={jobs.connect.job_name}"
    assert 'class="bw-secret"' in admin_client.get(url).text
    form = {"token": uuid4(), "arg_account": "7", "arg_token": f" {MARKER}"}
    admin_client.post(url, form)
    page = admin_client.post(url, form, follow=True).text
    copy_url = reverse("admin:django_backwave_job_enqueue", args=[Job.objects.get().pk])

    assert "Secret(…)" in page
    assert MARKER not in page + admin_client.get(copy_url).text
    admin_client.post(copy_url, {"token": uuid4(), "arg_account": "8", "arg_token": ""})
    run_jobs()
    assert jobs.seen == [f" {MARKER}"] * 2
    assert columns_with_marker() == set()


def test_admin_encrypts_a_string_typed_into_an_objects_field(jobs, admin_client):
    url = f"{reverse('admin:django_backwave_job_enqueue')}?job={jobs.log_in.job_name}"
    login = json.dumps({"$object": ["Login", {"user": "ana", "password": MARKER}]})
    admin_client.post(url, {"token": uuid4(), "arg_login": login})
    run_jobs()

    assert jobs.seen == [MARKER]
    assert columns_with_marker() == set()


def test_why_names_the_missing_key_of_a_steps_result(jobs, settings, clock):
    result = jobs.keep_secret_across_sleep.enqueue()
    run_jobs()
    use_keys(settings, NEW_KEY)
    clock.advance(timedelta(minutes=2))

    run_jobs(raise_errors=False)
    assert "lack the encryption key" in str(why(result))

    use_keys(settings, NEW_KEY, OLD_KEY)
    operations.run_now([result.id])
    run_jobs()
    assert jobs.seen == [MARKER]


@pytest.mark.parametrize(("next_token", "is_logged"), [("first token", False), ("second token", True)])
def test_enqueueing_the_own_key_is_logged_only_with_another_secret(
    write_module, caplog, next_token, is_logged
):
    source = f"""
        from django_backwave import Secret, job

        @job(key="refresh")
        def refresh(token: Secret):
            refresh.enqueue(token={next_token!r})
    """
    import_module(write_module(source)).refresh.enqueue("first token")

    run_jobs()

    assert ("kind=own_key" in caplog.text) == is_logged
