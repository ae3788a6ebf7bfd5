"""A project's own test on SQLite in memory; `test_sqlite.py` runs it with Django's test runner."""

from __future__ import annotations

from django.core.management import call_command
from django.db import connection, transaction
from django.test import TransactionTestCase

from django_backwave import JobState, job
from django_backwave.models import Attempt, Job
from tests.app.models import Account, Entry


@job
def write_entry(number):
    Entry.objects.create(key=f"plain {number}")
    assert Entry.objects.filter(key=f"plain {number}").exists()


@job
def read_then_write(number):
    with transaction.atomic():
        account = Account.objects.get()
        account.cents += 1
        account.save()


@job(atomic=True)
def write_and_enqueue_atomically(number):
    Entry.objects.create(key=f"atomic {number}")
    write_entry.enqueue(-1 - number)


@job
async def write_entry_async(number):
    await Entry.objects.acreate(key=f"async {number}")


@job
def write_with_executemany(number):
    with connection.cursor() as cursor:
        rows = ((f"many {number} {each}",) for each in range(5))
        cursor.executemany("INSERT INTO app_entry (key, value) VALUES (%s, '')", rows)


class Drain(TransactionTestCase):
    def test_each_job_succeeds_without_a_failure(self):
        assert connection.is_in_memory_db()
        Account.objects.create(cents=0)
        for number in range(20):
            for task in (
                write_entry,
                read_then_write,
                write_and_enqueue_atomically,
                write_entry_async,
                write_with_executemany,
            ):
                task.enqueue(number)

        with self.assertNoLogs("django_backwave", "WARNING"):
            call_command("backwave_worker", "--drain", verbosity=0)

        others = Job.objects.exclude(state=JobState.SUCCEEDED, failures=0)
        assert not others, others.values_list("name", "state", "attempt", "cause")
        assert Attempt.objects.count() == 120
        assert Entry.objects.count() == 180
        assert Account.objects.get().cents == 20
