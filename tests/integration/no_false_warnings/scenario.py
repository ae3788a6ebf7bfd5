"""Three days of the project, as a test of its own would run them. It leaves one job for a real worker."""

import shutil
from datetime import timedelta

from django.conf import settings
from django.contrib.auth.models import User
from django.db import connections
from django.utils import timezone

from django_backwave import send_event
from django_backwave.testing import run_jobs, virtual_clock
from tests.integration.no_false_warnings import jobs


def copy_database_to(alias):
    connections.close_all()
    shutil.copy(settings.FOLDER / "default", settings.FOLDER / alias)


def run():
    with connections["legacy"].cursor() as cursor:
        cursor.execute("CREATE TABLE customers AS SELECT 1 AS id, 'cleo' AS name")
    ana, ben = User.objects.create(username="ana", is_staff=True), User.objects.create(username="ben")
    copy_database_to("replica")
    replicated = User.objects.using("replica").get(pk=ana.pk)

    with virtual_clock(timezone.now() - timedelta(days=4)):
        billed, reminded = jobs.bill.enqueue(ana), jobs.remind.enqueue()
        audited, imported = jobs.audit.enqueue(ana), jobs.import_customers.enqueue()
        jobs.charge.enqueue(7)
        copy_database_to("reports")  # with unfinished jobs
        run_jobs()

        assert jobs.bill.enqueue(replicated).id == billed.id
        assert send_event(jobs.bill, "paid", "by card", for_call={"order": replicated})
        assert not jobs.charge.enqueue(7).created
        for user in (ana, ben):
            User.objects.filter(pk=user.pk).update(is_staff=user is ben)
        run_jobs(until=timedelta(days=3, hours=1))

    outputs = [each.wait(0) for each in (billed, reminded, audited, imported)]
    assert outputs == ["by card", ["ana", "ben", "ben"], None, None]
    assert User.objects.filter(username="cleo").exists()
    assert [jobs.mail.enqueue(each).created for each in (ana, replicated)] == [True, False]
